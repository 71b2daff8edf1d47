name: Bug report
description: Kvorum fails, or does something other than what its documentation says
labels: [bug]
body:
  - type: markdown
    attributes:
      value: >-
        Report a vulnerability privately, as SECURITY.md describes. That includes KV or responses of another
        tenant, team or model. Remove tokens, keys, cluster files and private prompts from what you paste here.
  - type: textarea
    id: problem
    attributes:
      label: What happened, and what did you expect?
    validations:
      required: true
  - type: textarea
    id: steps
    attributes:
      label: How can it be reproduced?
      description: The commands or a short program, and the settings that you changed.
    validations:
      required: true
  - type: textarea
    id: doctor
    attributes:
      label: Output of `kvorum version` and `kvorum doctor`
      description: >-
        Run both on the worker's host, with its environment. If the problem is with vLLM, run
        `kvorum doctor --vllm -- VLLM_ARGUMENTS`. If Kvorum did not install, paste pip's output.
      render: text
    validations:
      required: true
  - type: textarea
    id: deployment
    attributes:
      label: Deployment
      description: The engine and its version, the model, the GPUs, and how the nodes run (`kvorum up`, Helm or your own hosts).
  - type: textarea
    id: logs
    attributes:
      label: Logs
      description: Those of the client and the nodes, and `kvorum status`. For an unexpected miss, add `kvorum explain`.
      render: text
