"""Traces as people and spreadsheets write them are read alike, or refused with their line."""

import pytest

from kvorum.autoscaler.simulation.trace import parse_trace
from kvorum.core.errors import InvalidArgumentError


@pytest.mark.parametrize(
    "text",
    [
        "0,1500.5\n60,0\n120,3",
        "minute,requests,tokens\n0,1500.5,7\n1,0,7\n2,3,7\n",
        "t_s\trequests_per_s\n600\t1500.5\n660\t0\n720\t3\n",
        "Load, March\n\n# exported\nTime (min);Requests;\n0;1.500,5;\n1;0;\n;;\n2;3;\n",
        'time,load\n(min),(1/s)\n0,"1,500.5"\n1,0\n2,3\n',
        "elapsedMinutes   load\n2   3\n1   0\n0   1.5005e3\n",
        "minute,requests\n1700000000,1500.5\n1700000060,0\n1700000120,3\n",
        "1700000000000000,1500.5\n1700000060000000,0\n1700000120000000,3\n",
        "start_time,end_time,calls\n0,60,1500.5\n60,120,0\n120,180,3\n",
        "id,timestamp,region,calls\n1,0,eu,1500.5\n2,60,eu,0\n3,120,eu,3\n",
        "calls,time\n1500.5,0\n0,60\n3,120\n",
        'sep=,\n"Time","sum(rate(x[5m]))"\n0,1.5005K req/s\n60,0 req/s\n120,3 req/s\n',
        "Time,in\n0,1.46533203125 KiB/s\n60,0\n120,3 B/s\n",
        "1700000000000,1500.5\n1700000060000,0\n1700000120000,3\n",
        "2025-03-30T00:59:00Z,1500.5\n2025-03-30T03:00:00+02:00,0\n2025-03-30 01:01,3\n",
        "2025-03-30 01:01:00;3\n2025-03-30 00:59:00;1500,5\n2025-03-30 01:00:00;0\n",
    ],
)
def test_all_formats_of_a_trace_parse_alike(text):
    trace = parse_trace(text)
    assert trace.times_s.tolist() == [0, 60, 120, 180]
    assert trace.values.tolist() == [1500.5, 0, 3]


def test_a_column_and_a_unit_can_be_named():
    trace = parse_trace("day,a,b\n0,1,2\n1,3,4\n", column="B", time_unit="hour")
    assert (trace.times_s.tolist(), trace.values.tolist()) == ([0, 3_600, 7_200], [2, 4])
    with pytest.raises(InvalidArgumentError, match="no column 'c'"):
        parse_trace("day,a,b\n0,1,2\n1,3,4\n", column="c")


def test_a_value_lasts_through_missing_rows_and_is_not_interpolated():
    trace = parse_trace("0,1\n15,\n30,n/a\n45,4\n60,0\n75,2\n")
    assert trace.missing_rows == 2
    assert trace.demand(15, 8).tolist() == [2, 2, 2, 8, 0, 4]


def test_rows_within_one_step_are_averaged():
    assert parse_trace("0,1\n5,2\n10,3\n15,4\n20,4\n25,4\n").demand(15, 8).tolist() == [4, 8]


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("", "at least two rows"),
        ("1\n2\n3\n", "at least two rows"),
        ("t,v\n0,1\n60,-1\n", "line 3: '-1' is not a number"),
        ("t,v\n0,#DIV/0!\n60,1\n", "line 2: '#DIV/0!' is not a number"),
        ("t,v\n0,inf\n60,1\n", "line 2: 'inf' is not a number"),
        ("t,v\n#REF!,1\n60,1\n120,1\n", "line 2: '#REF!' is not a time"),
        ("t,v\n0,1\n60,1\nTotal,2\n", "line 4: 'Total' is not a time"),
        ("0,1\n60,1\n60,2\n", "line 3: '60' repeats"),
        ("5,0\n9,60\n7,120\n", "line 3: '7' is out of order"),
        ("0,1,5\n60,2,5\n", "line 1: '5' is in a column without a name"),
        (",t,v\n0,0,1\n1,60,2\n", "first column has no name"),
        ("0;1.234\n60;987\n", "line 1: '1.234' is ambiguous"),
        ("01/02/2025,1\n02/02/2025,1\n", "line 1: '01/02/2025' is not an ISO 8601 time"),
        ("t,errors,requests\n0,1,2\n60,1,2\n", "no clear demand"),
        ("start,end\n0,60\n60,120\n", "no clear demand"),
        ("t,v\n0,900 ms\n60,1.2 s\n", "line 3: '1.2 s' has another unit"),
        ("2025013123,1\n2025020100,2\n", "looks like a date"),
        ("0,0\n60,0\n", "0 throughout"),
        ("0,1\n1,2\n", "covers 2 s"),
        ("0,1\n1e9,2\n", "100 days"),
    ],
)
def test_invalid_trace_is_rejected_with_the_reason(text, message):
    with pytest.raises(InvalidArgumentError, match=message):
        parse_trace(text).demand(15, 8)
