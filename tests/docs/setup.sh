# Sourced by test_guides.py into the shell of one machine of one guide: setup.sh GUIDE MACHINE

set -o pipefail
trap 'kill $(jobs -p) 2> /dev/null; wait' EXIT

export HF_HUB_OFFLINE=1 OLLAMA_MODELS=~/.ollama/models
export BIZRA_HTTP__DRAIN_SECONDS=0 BIZRA_INFERENCE__OLLAMA__URL= BIZRA_INFERENCE__EDGE__ENGINE=built-in
export BIZRA_GOSSIP__HOST=127.0.0.1 BIZRA_GOSSIP__PORT=0 BIZRA_GOSSIP__MDNS=false
demo=$CHECKOUT/models/bizra-demo.gguf

# Starts a node in the background and waits until it serves. Prints its log if it exits instead.
start_node() {
  bizra serve "$@" > ~/node.log 2>&1 &
  until bizra health > /dev/null 2>&1; do
    kill -0 $! 2> /dev/null || { cat ~/node.log; return 1; }
    sleep 0.1
  done
}

# Installs the demo model under a name, so that an offline pull of that name succeeds.
install_model() {
  bizra models import "$demo" --name "$1"
}

case $1/$2 in
  getting-started/* | prove-an-answer/*)
    install_model smollm2-135m-instruct
    ;;
  chat-with-documents/*)
    install_model smollm2-135m-instruct
    python3 "$CHECKOUT/tests/docs/tiny_embedder.py" ~/embedder && bizra models import ~/embedder --name all-minilm
    ;;
  share-a-gpu/server)
    export BIZRA_HTTP__HOSTS='["gpu.local"]'
    install_model qwen3.5:9b
    ;;
  second-machine/desktop)
    install_model qwen3.5:9b
    ;;
  share-a-gpu/alice)
    echo 'connect-to = gpu.local::127.0.0.1:' > ~/.curlrc
    cp server/.bizra/lan-cert.pem .
    ;;
  replace-ollama/*)
    digest=$(sha256sum "$demo" | cut -d ' ' -f 1)
    manifests=$OLLAMA_MODELS/manifests/registry.ollama.ai/library/llama3.2
    mkdir -p "$manifests" "$OLLAMA_MODELS/blobs"
    cp "$demo" "$OLLAMA_MODELS/blobs/sha256-$digest"
    echo '{"layers": [{"mediaType": "application/vnd.ollama.image.model", "digest": "sha256:'"$digest"'"}]}' > "$manifests/3b"
    ;;
  coding-agent/*)
    # A stand-in that sends one request as `bizra launch` configured it. tests/coding_agents runs the real agents.
    mkdir ~/bin && PATH=~/bin:$PATH
    cat > ~/bin/claude << 'EOF'
#!/bin/sh
exec curl -fsS "$ANTHROPIC_BASE_URL/v1/messages" -H "authorization: Bearer $ANTHROPIC_AUTH_TOKEN" -H 'content-type: application/json' \
  -d '{"model": "'"$ANTHROPIC_MODEL"'", "max_tokens": 4, "messages": [{"role": "user", "content": "Hello"}]}'
EOF
    chmod +x ~/bin/claude
    install_model qwen3.5:9b
    ;;
  keep-secrets/* | add-a-cloud-provider/*)
    [ "$1" = keep-secrets ] || install_model qwen3.5:9b
    # The provider is a second node.
    BIZRA_DATA_DIR=~/provider install_model claude-sonnet-4-5 &&
      BIZRA_DATA_DIR=~/provider start_node --port "$OTHER_PORT" &&
      ANTHROPIC_API_KEY=$(bizra --data-dir ~/provider token)
    ;;
esac
