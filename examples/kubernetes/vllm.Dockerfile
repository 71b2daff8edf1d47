# vLLM's OpenAI server with the Kvorum connector. The build context is the Kvorum checkout.
FROM vllm/vllm-openai:v0.32.0
RUN --mount=target=/source python3 -m pip install --no-cache-dir /source
