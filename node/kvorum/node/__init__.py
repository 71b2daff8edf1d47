"""The three kinds of node: members, host nodes and edges. Each is a control and a data process.

| Runs in                                  | Packages                          |
|------------------------------------------|-----------------------------------|
| the data process                         | `data`, `bulk`, `engine`, `tiers` |
| both processes                           | `runtime`, `ipc`                  |
| every control process                    | `control`, `http`                 |
| a member's control process               | `member`                          |
| a host node's or an edge's               | `nonvoting`, and `host` or `edge` |
"""
