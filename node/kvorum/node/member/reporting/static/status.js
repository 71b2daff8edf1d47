// Renders status.json. Names come from users, so content is only ever added as text nodes.
"use strict";

const REFRESH_MS = 2500;
const TIMEOUT_MS = 12000;
const RECENT_SAMPLES = 12; // one minute
const GAP_S = 7.5; // samples further apart are not joined
const DOT_RADIUS = 4; // of a sample that no line joins
const LEVEL_TONES = { 1: "good", 2: "info", 3: "warn" };
const TONES = {
  up: "good", slow: "warn", draining: "warn", "not ready": "warn", "at a limit": "warn", "drive failed": "warn", "drive suspended": "warn",
  "not replicating": "warn", "not serving": "warn", leaving: "warn", "drive fault": "warn", "copies failing": "warn", down: "bad",
};
const SOURCES = { memory: "memory", disk: "disk", remote: "another host" };
// The entries of the account of prompt tokens, each with its label and tone.
const ENTRIES = {
  gpu: ["GPU", "info"], other_cache: ["other cache", "info"],
  memory: ["memory", "good"], disk: ["disk", "good"], remote: ["another host", "good"],
  new: ["new", "muted"], evicted: ["evicted", "warn"], removed: ["removed", "line1"],
  not_worth_loading: ["not worth loading", "line1"], too_slow: ["too slow", "bad"], unreachable: ["unreachable", "bad"],
  bypassed: ["bypassed", "line1"], audited: ["audited", "line1"],
};
const AUDIT_TONES = {
  serving: "good", paused: "warn", faulty_reader: "bad", faulty_writer: "bad",
  reported: "info", disputed: "warn", dismissed: "muted", removed: "bad",
};

function el(tag, className, ...children) {
  const element = document.createElement(tag);
  if (className) element.className = className;
  element.append(...children);
  return element;
}

function svg(tag, attributes, ...children) {
  const element = document.createElementNS("http://www.w3.org/2000/svg", tag);
  for (const [name, value] of Object.entries(attributes)) element.setAttribute(name, value);
  element.append(...children);
  return element;
}

const show = (id, ...children) => document.getElementById(id).replaceChildren(...children);
const badge = (text, tone) => el("span", `badge ${tone}`, text);
const fact = (name, value) => el("span", "", `${name} `, el("b", "", value));
const portion = (part, whole) => percent(whole ? part / whole : null);
const sum = (items, key) => items.reduce((total, item) => total + (item[key] ?? 0), 0);
const ratio = (part, rest) => (part + rest ? part / (part + rest) : null);
const hitRatio = (item) => ratio(item.lookup_hits, item.lookup_misses);
const percent = (share) => (share === null ? "–" : `${(100 * share).toFixed(1)} %`);
const wholePercent = (share) => `${Math.round(100 * share)} %`;
const count = (number) => Math.round(number).toLocaleString("en");
const short = (number) => String(Number(number.toPrecision(3)));

function size(bytes) {
  const power = Math.min(Math.floor(Math.log2(Math.max(bytes, 1)) / 10), 5);
  const value = bytes / 1024 ** power;
  return `${value.toFixed(power && value < 100 ? 1 : 0)} ${["B", "KiB", "MiB", "GiB", "TiB", "PiB"][power]}`;
}

function duration(seconds) {
  if (seconds === null) return "–";
  if (seconds === 0) return "0 s";
  if (seconds < 0.001) return `${short(seconds * 1e6)} µs`;
  if (seconds < 1) return `${short(seconds * 1e3)} ms`;
  if (seconds < 120) return `${short(seconds)} s`;
  return seconds < 7200 ? `${Math.round(seconds / 60)} min` : `${Math.round(seconds / 3600)} h`;
}

function table(heads, rows, empty) {
  if (!rows.length) return el("p", "muted", empty);
  const row = (tag, cells) => el("tr", "", ...cells.map((cell) => el(tag, "", cell)));
  return el("table", "", row("th", heads), ...rows.map((cells) => row("td", cells)));
}

// `lines` map a sample to a value, or to null where there is none.
// Splits samples at each gap in time.
function unbrokenRuns(samples) {
  const runs = [];
  let last = -Infinity;
  for (const sample of samples) {
    if (sample.unix_s - last > GAP_S) runs.push([]);
    runs.at(-1).push(sample);
    last = sample.unix_s;
  }
  return runs;
}

function chart(samples, lines, format, top) {
  const values = samples.flatMap((sample) => lines.map((line) => line(sample))).filter((v) => v !== null);
  if (!values.length) return el("p", "muted", "No traffic in the last 15 minutes.");
  if (top === undefined) {
    const highest = Math.max(...values, 1e-5);
    const decade = 10 ** Math.floor(Math.log10(highest));
    top = decade * [1, 2, 4, 6, 8, 10].find((step) => step * decade >= highest * 0.999);
  }
  const width = Math.min(580, window.innerWidth - 50); // or the text would shrink with the chart
  const [height, left, right, upper, lower] = [150, 54, width - 8, 8, 128];
  const end = samples.at(-1).unix_s;
  const start = Math.min(samples[0].unix_s, end - 60);
  const x = (time) => left + ((right - left) * (time - start)) / (end - start);
  const y = (value) => lower - ((lower - upper) * value) / top;
  const parts = [];
  for (const [step, anchor] of [[0, "start"], [0.5, "middle"], [1, "end"]]) {
    const [level, time] = [y(step * top), start + step * (end - start)];
    const clock = new Date(1000 * time).toLocaleTimeString("en-GB");
    parts.push(
      svg("line", { x1: left, x2: right, y1: level, y2: level }),
      svg("text", { x: left - 8, y: level + 4, "text-anchor": "end" }, format(step * top)),
      svg("text", { x: x(time), y: height - 4, "text-anchor": anchor }, clock),
    );
  }
  lines.forEach((line, index) => {
    const className = `line${index}`;
    for (const run of unbrokenRuns(samples.filter((one) => line(one) !== null))) {
      const points = run.map((sample) => [x(sample.unix_s), y(line(sample))]);
      if (points.length === 1) {
        parts.push(svg("circle", { cx: points[0][0], cy: points[0][1], r: DOT_RADIUS, class: className }));
      } else {
        parts.push(svg("path", { d: `M${points.join("L")}`, class: className }));
      }
    }
  });
  const label = `Latest value: ${format(values.at(-1))}`;
  return svg("svg", { viewBox: `0 0 ${width} ${height}`, role: "img", "aria-label": label }, ...parts);
}

function nodeCard(node, leaders) {
  if (!node) return "";
  const roles = Object.entries(leaders)
    .filter(([, leader]) => leader === node.name)
    .map(([group]) => badge(group === "control" ? "control leader" : "leader", "info"));
  const tone = TONES[node.state];
  const card = el("div", `node ${tone}`, el("div", "", el("strong", "", node.name), ...roles, badge(node.state, tone)));
  card.dataset.zone = `zone ${node.zone}`;
  if (node.state === "down") {
    card.append(el("div", "muted", `no response from ${node.address}`));
    return card;
  }
  const fill = el("span", "");
  fill.style.width = `${(100 * node.used_bytes) / node.arena_bytes}%`;
  card.title = `${node.address}, version ${node.version}, up for ${duration(node.uptime_s)}`;
  card.append(
    el("div", "bar", fill),
    el("div", "facts muted",
      fact("fill", percent(node.used_bytes / node.arena_bytes)), fact("hits", percent(hitRatio(node))),
      fact("latency", duration(node.latency_s)), fact("lag", duration(node.lag_s))),
  );
  return card;
}

function nodeGrid({ zones, shards, nodes, leaders }) {
  if (nodes.length === 1) return nodeCard(nodes[0], {});
  const byPlace = new Map(nodes.map((node) => [`${node.shard}/${node.zone}`, node]));
  const head = el("tr", "", el("th", ""), ...zones.map((zone) => el("th", "", `zone ${zone}`)));
  const rows = shards.map(({ shard, slots }) => el("tr", "",
    el("td", "", el("b", "", `shard ${shard}`), el("div", "muted", `${count(slots)} slots`)),
    ...zones.map((zone) => el("td", "", nodeCard(byPlace.get(`${shard}/${zone}`), leaders)))));
  return el("table", "grid", head, ...rows);
}

function verdict({ shards, nodes, leaders, unserved }) {
  const needed = shards.filter(({ shard, slots }) => slots || shard === 0).map(({ shard }) => shard);
  const leaderless = ["control", ...needed.map((shard) => `shard-${shard}`)].filter((group) => !leaders[group]);
  if (leaderless.length) return badge(`no leader: ${leaderless.join(", ")}`, "bad");
  const troubled = nodes.filter((node) => needed.includes(node.shard) && node.state !== "up");
  if (!troubled.length) return unserved?.length ? badge("engines are not served", "bad") : badge("healthy", "good");
  const states = [...new Set(troubled.map((node) => node.state))];
  return badge(states.map((s) => `${troubled.filter((node) => node.state === s).length} ${s}`).join(", "), "warn");
}

// Prefetched tokens belong to prompts that no engine reports.
const suppliedShare = (tokens, counts) => (counts.prompt_tokens ? (tokens - counts.prefetched_tokens) / counts.prompt_tokens : null);

function recentSupply(recent, supplied) {
  if (!supplied) return ["Lookup hits, last minute", percent(ratio(sum(recent, "lookup_hits"), sum(recent, "lookup_misses")))];
  const counts = recent.map((sample) => sample.supplied ?? {});
  const [tokens, prompts, prefetched] = ["tokens", "prompt_tokens", "prefetched_tokens"].map((key) => sum(counts, key));
  if (supplied.share === null) return ["Tokens supplied, last minute", count(tokens)];
  return ["Supplied, last minute", percent(suppliedShare(tokens, { prompt_tokens: prompts, prefetched_tokens: prefetched }))];
}

function showSupplied({ supplied, samples }) {
  const all = (sample) => sample.supplied?.share ?? null;
  const remote = (sample) => all(sample) && (all(sample) * sample.supplied.remote_tokens) / sample.supplied.tokens;
  show("supplied-chart", supplied.share === null
    ? el("p", "muted", "These engines do not report their prompts.") : chart(samples, [all, remote], wholePercent, 1));
  const row = (name, tokens) => [name, count(tokens), portion(tokens, supplied.tokens)];
  show("supplied-rows",
    table(["source", "tokens", "of all supplied"], [
      ...Object.entries(SOURCES).map(([source, name]) => row(name, supplied[`${source}_tokens`])), row("all", supplied.tokens),
    ], ""),
    supplied.share === null ? "" : el("p", "", el("b", "", percent(supplied.share)), ` of ${count(supplied.prompt_tokens)} prompt tokens`));
}

function accountBar(account) {
  if (!account) return el("span", "muted", "No prompt in the last hour.");
  const entries = Object.entries(ENTRIES).filter(([entry]) => account.tokens[entry]);
  const parts = entries.map(([entry, [label, tone]]) => {
    const part = el("span", tone);
    part.style.flex = account.tokens[entry];
    part.title = `${label}: ${count(account.tokens[entry])} tokens`;
    return part;
  });
  const labels = entries.map(([entry, [label, tone]]) => el("span", tone, `${label} ${portion(account.tokens[entry], account.prompt_tokens)}`));
  return el("div", "", el("div", "account", ...parts), el("div", "entries", ...labels));
}

function modelRow({ label, last_hour: recent, total }) {
  const known = (value, format) => (value === null ? "unknown" : format(value));
  const figure = (key, format) => el("div", "",
    el("b", "", recent ? known(recent[key], format) : "–"),
    el("div", "muted", total ? `${known(total[key], format)} in total` : ""));
  return [
    label, figure("supplied_share", percent), figure("saved_gpu_s", duration),
    figure("doubling_gain", (gain) => `+${percent(gain)}`), figure("prompt_tokens", count), accountBar(recent),
  ];
}

function namespaceRow(one, { models = [], zones }) {
  const model = models.find(({ tenant, namespace }) => one.name === `${tenant}/${namespace}`);
  const engines = Object.entries(model?.engines ?? {}).filter(([state, number]) => number || state === "serving")
    .map(([state, number]) => (state === "serving" ? number : `${number} ${state}`));
  return [
    one.name, model?.names.join(", ") || "–", engines.join(", ") || "–",
    model && model.idle_s !== null ? `${duration(Math.round(model.idle_s))} ago` : "–",
    count(one.blocks), size(one.used_bytes), size(one.disk_bytes), percent(hitRatio(one)),
    ...(zones.length > 1 ? [size(one.cross_zone_bytes)] : []),
  ];
}

function totals({ nodes, samples, supplied, host_total: hosts }) {
  const recent = samples.slice(-RECENT_SAMPLES);
  const hasHosts = Boolean(hosts?.hosts);
  // Beside hosts, the members' arenas are nearly empty, and a sum would hide that the hosts are full.
  const memory = hasHosts
    ? ["Hosts' memory used", portion(hosts.used_bytes, hosts.arena_bytes)]
    : [`Memory used, of ${size(sum(nodes, "arena_bytes"))}`, size(sum(nodes, "used_bytes"))];
  const up = nodes.filter((node) => node.state !== "down").length;
  return [
    recentSupply(recent, supplied),
    ["Members responding", `${up} of ${nodes.length}`],
    ...(hasHosts ? [["Hosts serving", `${hosts.serving} of ${hosts.hosts}`]] : []),
    memory,
    ["Requests per second", recent.length ? count(sum(recent, "requests_per_s") / recent.length) : "–"],
    ["Highest p99, last minute", duration(Math.max(0, ...recent.map((sample) => sample.p99_s)) || null)],
  ].map(([name, value]) => el("div", "card", el("span", "muted", name), el("strong", "", value)));
}

// One row for all batches with the same shards and step.
function moveRows(moves) {
  const rows = new Map();
  for (const move of moves) {
    const key = `${move.source}/${move.target}/${move.step}`;
    rows.set(key, [...(rows.get(key) ?? []), move]);
  }
  return [...rows.values()].map((batches) => [
    `shard ${batches[0].source} → shard ${batches[0].target}`,
    badge(batches[0].step, batches[0].step === "planned" ? "muted" : "info"),
    count(batches.length), count(sum(batches, "slots")),
    duration(Math.max(...batches.map((batch) => batch.since_s))),
  ]);
}

function autoscaler(state) {
  const isStale = state.age_s > 4 * state.interval_s + 15;
  const decisions = state.decisions.toReversed().map((one) => [
    new Date(1000 * one.unix_s).toLocaleString("en-GB"), String(one.level), one.action.replaceAll("_", " "), one.reason,
  ]);
  return [
    el("h2", "", "Autoscaler ",
      isStale ? badge(`no step for ${duration(state.age_s)}`, "bad") : badge(`level ${state.level}`, LEVEL_TONES[state.level]),
      el("small", "", ` ${state.holder}, ${state.actuator}`)),
    el("div", "facts muted",
      fact("load", percent(state.signals.load ?? null)), fact("desired shards", count(state.shards)),
      fact("edge nodes", count(state.edges)), fact("offloaded", percent(state.offload))),
    el("p", "", [state.reason, state.progress].filter(Boolean).join(" · ")),
    state.error ? el("p", "bad", state.error) : "",
    el("div", "scroll", table(["time", "level", "decision", "reason"], decisions, "It has not changed anything yet.")),
  ];
}

const driveNotes = (disk) => disk.conditions.map((one) => el("div", "", `${one.directory} ${one.text}`));

function disks(nodes) {
  const rows = nodes.map(({ name, disk }) => [
    name, badge(disk.state, disk.failed_drives ? "bad" : disk.state === "ok" ? "good" : "warn"), count(disk.drives),
    size(disk.size_bytes), percent(disk.size_bytes ? disk.used_bytes / disk.size_bytes : null), count(disk.blocks),
    count(disk.unwritten_blocks), size(disk.read_bytes), size(disk.written_bytes), el("div", "", ...driveNotes(disk)),
  ]);
  const heads = ["node", "state", "drives", "size", "fill", "blocks", "unwritten", "read", "written", "notes"];
  return [
    el("h2", "", "Members' disks ", el("small", "", "read and written since each node started")),
    el("div", "scroll", table(heads, rows, "")),
  ];
}

function hitShares(host) {
  const lookedUp = host.local_hit_blocks + host.remote_hit_blocks + host.missed_blocks;
  return [portion(host.local_hit_blocks, lookedUp), portion(host.remote_hit_blocks, lookedUp)];
}

const usage = (used, total) => (total ? `${portion(used, total)} of ${size(total)}` : "–");

function hostTotals({ host_total: total, directory_fill: directoryFill }) {
  const [local, remote] = hitShares(total);
  return [
    fact("local hits", local), fact("remote hits", remote), fact("memory", usage(total.used_bytes, total.arena_bytes)),
    fact("disk", usage(total.disk_used_bytes, total.disk_size_bytes)), fact("copied between hosts", size(total.received_bytes)),
    fact("failed copies", portion(total.failed_copies, total.copies)), fact("directory fill", percent(directoryFill)),
  ];
}

function hostRow(host) {
  const tokens = Object.keys(SOURCES).reduce((total, source) => total + host[`supplied_${source}_tokens`], 0);
  const head = [host.name, badge(host.state, TONES[host.state]), percent(suppliedShare(tokens, host)), ...hitShares(host)];
  if (host.state === "down") {
    const pins = host.single_pins ? `; it had pinned blocks with one copy: ${host.single_pins}` : "";
    return [...head, "–", "–", host.problem + pins];
  }
  const { disk } = host;
  const notes = [
    host.problem, disk && disk.state !== "ok" && `disk: ${disk.state}`, host.copy_problem,
    host.single_pins && `pinned blocks with one copy: ${host.single_pins}`,
    host.slow_holders?.length && `avoids slow holders: ${host.slow_holders.join(", ")}`,
  ].filter(Boolean).map((text) => el("div", "", text));
  return [
    ...head, usage(host.used_bytes, host.arena_bytes), usage(disk?.used_bytes, disk?.size_bytes),
    el("div", "", ...notes, ...(disk ? driveNotes(disk) : [])),
  ];
}

// Hosts come and go, so one that leaves or is down is no fault of the cluster.
function hostVerdict(hosts = []) {
  const faulty = hosts.filter((host) => !["up", "leaving", "down"].includes(host.state)).length;
  return faulty ? badge(`${faulty} ${faulty === 1 ? "host needs" : "hosts need"} attention`, "warn") : "";
}

const auditName = (audit) => `${audit.tenant}/${audit.namespace}`;
const auditBadge = ({ state }) => badge(state.replace("_", " "), AUDIT_TONES[state]);
const auditAge = ({ age_s: age }) => duration(age === null ? null : Math.round(age));

function engineLabel(audit, id) {
  if (id === null) return "unknown";
  return el("div", "engine", el("code", "muted", id), " ", audit.engines.find((engine) => engine.id === id)?.name ?? "");
}

function showAudits(audits) {
  const engines = audits.flatMap((audit) => audit.engines.map((engine) => [
    auditName(audit), engineLabel(audit, engine.id),
    el("span", "", engine.running || engine.state !== "serving" ? auditBadge(engine) : "", " ", engine.running ? "" : badge("gone", "muted")),
    auditAge(engine), count(engine.deleted_blocks),
  ]));
  const findings = audits.flatMap((audit) => audit.findings.map((finding) => [
    auditName(audit), auditBadge(finding), auditAge(finding),
    `${count(finding.first_token)} to ${count(finding.first_token + finding.tokens - 1)}`,
    engineLabel(audit, finding.writer), el("div", "", ...finding.readers.map((id) => engineLabel(audit, id))),
  ]));
  show("audit-totals", ...audits.map((audit) => fact(`blocks deleted in ${auditName(audit)}`, count(audit.deleted_blocks))));
  show("audit-engines", table(["tenant/namespace", "engine", "state", "for", "blocks it deleted"], engines, ""));
  show("audit-findings", table(["tenant/namespace", "finding", "ago", "tokens", "writer", "readers that differed"], findings, ""));
}

function auditVerdict(audits = []) {
  const stopped = audits.flatMap((audit) => audit.engines).filter((engine) => engine.running && engine.state !== "serving").length;
  return stopped ? badge(`${stopped} ${stopped === 1 ? "engine" : "engines"} stopped by audits`, "bad") : "";
}

function edgeNodes({ edges, offloaded }) {
  const rows = edges.map((edge) => [
    edge.name, badge(edge.state, TONES[edge.state]), edge.zone, edge.address,
    percent(edge.arena_bytes ? edge.used_bytes / edge.arena_bytes : null), percent(hitRatio(edge)),
  ]);
  return [
    el("h2", "", "Edge nodes ", el("small", "", `${percent(offloaded)} of the slots are offloaded`)),
    el("div", "scroll", table(["edge", "state", "zone", "address", "fill", "hit ratio"], rows, "No edge is registered.")),
  ];
}

function render(data) {
  document.title = `Kvorum ${data.cluster}`;
  show("cluster", data.cluster);
  show("verdict", verdict(data), " ", hostVerdict(data.hosts), " ", auditVerdict(data.audits));
  const isSingle = data.nodes.length === 1;
  document.getElementById("unserved").hidden = !data.unserved?.length;
  show("unserved", ...(data.unserved ?? []).map((text) => el("div", "", text)));
  show("source", `${isSingle ? "" : `epoch ${data.epoch} · `}from ${data.served_by} at ${new Date().toLocaleTimeString("en-GB")}`);
  show("totals", ...totals(data));
  const models = (data.models ?? []).filter((model) => model.total || model.names.length);
  document.getElementById("models").hidden = !models.length;
  show("model-rows", table(
    ["model", "supplied", "GPU time saved", `twice the ${data.limiting_resource}`, "prompt tokens", "where they came from, or why they were computed"],
    models.map(modelRow), "",
  ));
  document.getElementById("audits").hidden = !data.audits?.length;
  if (data.audits?.length) showAudits(data.audits);
  document.getElementById("supplied").hidden = !data.supplied;
  if (data.supplied) showSupplied(data);
  show("hit-chart", chart(data.samples, [hitRatio], wholePercent, 1));
  show("latency-chart", chart(data.samples, [(s) => s.p50_s || null, (s) => s.p99_s || null], duration));
  document.getElementById("autoscaler").hidden = !data.autoscaler;
  if (data.autoscaler) show("autoscaler", ...autoscaler(data.autoscaler));
  document.getElementById("hosts").hidden = !data.hosts?.length;
  if (data.hosts?.length) {
    show("host-totals", ...hostTotals(data));
    show("host-rows", table(["host", "state", "supplied", "local hits", "remote hits", "memory", "disk", "notes"], data.hosts.map(hostRow), ""));
  }
  document.getElementById("member-order").hidden = isSingle;
  show("nodes", nodeGrid(data));
  const withDisks = data.nodes.filter((node) => node.disk);
  document.getElementById("disks").hidden = !withDisks.length;
  if (withDisks.length) show("disks", ...disks(withDisks));
  const hasEdges = Boolean(data.edges?.length || data.offloaded);
  document.getElementById("edges").hidden = !hasEdges;
  if (hasEdges) show("edges", ...edgeNodes(data));
  show("namespaces", table(
    [
      "tenant/namespace", "served as", "engines", "last use", "blocks", "in memory", "on drives", "lookup hits",
      ...(data.zones.length > 1 ? ["to other zones"] : []),
    ],
    data.namespaces.map((one) => namespaceRow(one, data)),
    "There is no namespace yet.",
  ));
  document.getElementById("migrations").hidden = data.shards.length === 1 && !data.moves.length;
  show("moves", table(["move", "step", "batches", "slots", "for"], moveRows(data.moves), "No migration is running."));
}

async function refresh() {
  const banner = document.getElementById("error");
  try {
    if (!document.hidden || !document.getElementById("cluster").textContent) {
      // Built from parts, because `fetch` rejects a base URL that contains credentials.
      const url = new URL("status.json", location.origin + location.pathname);
      const response = await fetch(url, { signal: AbortSignal.timeout(TIMEOUT_MS) });
      if (!response.ok) throw new Error(`${response.status} ${await response.text()}`);
      render(await response.json());
      banner.hidden = true;
    }
  } catch (error) {
    banner.textContent = `This page is out of date, because the node did not respond: ${error.message}`;
    banner.hidden = false;
  }
  setTimeout(refresh, REFRESH_MS);
}

refresh();
