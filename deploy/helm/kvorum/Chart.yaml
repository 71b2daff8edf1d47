apiVersion: v2
name: kvorum
description: A distributed KV-tensor cache for LLM inference, replicated across zones
type: application
# `make docs` writes both versions from pyproject.toml.
version: 0.9.0-dev.0
appVersion: "0.9.0.dev0"
# 1.30 has ValidatingAdmissionPolicy v1, and enables the pod index label by default.
kubeVersion: ">=1.30.0-0"
keywords: [cache, llm, inference]
