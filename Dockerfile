# Distroless image without a shell:        docker build -t bizra-omega .
# With llama.cpp, for any GGUF model:      docker build --target llama -t bizra-omega:llama .
# With llama.cpp and NVIDIA GPU support:   add --build-arg LLAMA=ghcr.io/ggml-org/llama.cpp:server-cuda
ARG LLAMA=ghcr.io/ggml-org/llama.cpp:server

# Debian 12, so that the binaries also run with the older glibc of llama.cpp's images.
FROM rust:1-slim-bookworm AS build
WORKDIR /src
COPY . .
ARG PROFILE=dist
RUN --mount=type=cache,target=/usr/local/cargo/registry \
    --mount=type=cache,target=/src/target \
    cargo build --locked --profile "$PROFILE" --workspace --bin bizra --bin bizra-api --bin bizra-sandbox \
 && cd "target/$PROFILE" \
 && install -D -t /out/usr/local/bin bizra bizra-api bizra-sandbox \
 && install -d -m 700 -o 65532 -g 65532 /out/data

FROM ${LLAMA} AS llama
COPY --from=build /out /
ENV PATH=/app:$PATH LD_LIBRARY_PATH=/app
ENV BIZRA_DATA_DIR=/data BIZRA_HTTP__HOST=0.0.0.0 BIZRA_HTTP__INSECURE=true BIZRA_GOSSIP__MDNS=false
USER 65532:65532
WORKDIR /data
VOLUME /data
EXPOSE 3001 7946 7946/udp
HEALTHCHECK --interval=30s --timeout=10s --start-period=60s CMD ["bizra", "health"]
ENTRYPOINT ["bizra-api"]

FROM gcr.io/distroless/cc-debian12:nonroot
COPY --from=build /out /
ENV BIZRA_DATA_DIR=/data BIZRA_HTTP__HOST=0.0.0.0 BIZRA_HTTP__INSECURE=true BIZRA_GOSSIP__MDNS=false
WORKDIR /data
VOLUME /data
EXPOSE 3001 7946 7946/udp
HEALTHCHECK --interval=30s --timeout=10s --start-period=60s CMD ["bizra", "health"]
ENTRYPOINT ["bizra-api"]
