#!/usr/bin/env bash
# llama.cpp's server (xllamacpp 2026.10.11549): it closes the connection of a stream that says Keep-Alive.
#
# Expected: an answer with "Keep-Alive: timeout=5" and a proper last chunk leaves its connection open.
# Seen: "stream False: kept", "stream True: closed". Both have that header, and neither says
# "Connection: close".
# Matters: a client puts the connection back into its pool. On a busy machine it sends the next request
# before the server has hung up, and that request fails although the server is well. Use a new
# connection for each request, or send it again.
. "$(dirname "$0")/lib.sh"
llama

python - "${url#http://}" <<'END'
import http.client, json, select, sys

for stream in (False, True):
    connection = http.client.HTTPConnection(sys.argv[1])
    connection.request("POST", "/v1/completions", json.dumps({"prompt": "Once", "max_tokens": 2, "stream": stream}))
    answer = connection.getresponse()
    answer.read()
    assert answer.headers["keep-alive"].startswith("timeout=5") and not answer.will_close
    is_closed = bool(select.select([connection.sock], [], [], 2)[0]) and connection.sock.recv(1) == b""
    print(f"stream {stream}: {'closed' if is_closed else 'kept'}")
    assert is_closed == stream
END
