# vLLM's OpenAI server with the Kvorum connector. The build context is the Kvorum checkout.
FROM vllm/vllm-openai:v0.36.0
# Fail if the C module does not build. The base image has the headers of Python.
RUN apt-get update && apt-get install -y --no-install-recommends gcc libssl-dev && rm -rf /var/lib/apt/lists/*
RUN --mount=target=/source,rw KVORUM_NATIVE=required python3 -m pip install --no-cache-dir /source
