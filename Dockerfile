# Outrigger as an image: the program, the libraries it is linked with, and nothing else; no shell, no package manager.
#
#   docker build -t outrigger .
#   docker run --read-only --tmpfs /run/outrigger:uid=65532 -v data:/var/lib/outrigger outrigger
#   docker run -p 127.0.0.1:6379:6379 outrigger dev --nodes 1 --listen 0.0.0.0:6379      in place of a Redis for development
#
# Needs BuildKit (the default of Docker 23; before, DOCKER_BUILDKIT=1). From a mirror:
#
#   docker build --build-arg BUILDER=mirror.example/rust:1.95-bookworm .
#
# Behind a proxy with a CA of its own, or with another source of crates, hand the build what cargo has on the host; a secret
# stays out of every layer:
#
#   docker build --secret id=ca,src=ca-certificates.crt --secret id=cargo,src="$HOME/.cargo/config.toml" .

# Any image with Rust 1.95 or later, a C compiler, make and glibc 2.34 or later. An older glibc looks up names with libraries that
# `ldd` does not show, so the image would not find its seeds.
ARG BUILDER=rust:1.95-bookworm
# What the final image starts from. The program's libraries come along, so nothing will do.
ARG RUNTIME=scratch

FROM ${BUILDER} AS build
# "dev" builds in a fraction of the time, for trying things out.
ARG PROFILE=release
ENV CARGO_TARGET_DIR=/target CARGO_PROFILE_RELEASE_STRIP=true CARGO_PROFILE_DEV_STRIP=true
# A step whose first half fails has failed.
SHELL ["/bin/bash", "-e", "-o", "pipefail", "-c"]
WORKDIR /build
# Kernels for ARM have pages of 4, 16 or 64 KiB. jemalloc runs on those that it was built for, and on smaller ones.
RUN if [ "$(uname -m)" = aarch64 ]; then \
      mkdir .cargo && printf '[env]\nJEMALLOC_SYS_WITH_LG_PAGE = "16"\n' > .cargo/config.toml; \
    fi

# The dependencies, in a layer of their own: it stays as long as these files do. The targets that Cargo.toml names must be
# there, whatever is in them.
COPY Cargo.toml Cargo.lock ./
COPY client/Cargo.toml client/
COPY client/src/types/Cargo.toml client/src/types/
COPY src/checksums/Cargo.toml src/checksums/
COPY src/log/Cargo.toml src/log/
COPY src/protocol/Cargo.toml src/protocol/
COPY tests/features/Cargo.toml tests/features/
RUN --mount=type=secret,id=ca --mount=type=secret,id=cargo,target=/.cargo/config.toml \
    mkdir -p src client/src benches tests/sim \
 && echo 'fn main() {}' | tee build.rs src/main.rs tests/sim/main.rs > /dev/null \
 && touch src/lib.rs client/src/lib.rs client/src/types/mod.rs \
      src/checksums/lib.rs src/log/lib.rs src/protocol/lib.rs tests/features/lib.rs \
 && sed -n '/^\[\[bench\]\]/,/^name/s/^name = "\(.*\)"/benches\/\1.rs/p' Cargo.toml | xargs touch \
 && if [ -e /run/secrets/ca ]; then export CARGO_HTTP_CAINFO=/run/secrets/ca SSL_CERT_FILE=/run/secrets/ca; fi \
 && cargo build --locked --profile "$PROFILE" -p outrigger \
 && rm -rf src client/src build.rs

# What `--version` names: --build-arg BUILD_COMMIT="$(git rev-parse --short=8 HEAD)"
ARG BUILD_COMMIT
COPY build.rs ./
COPY client/src client/src
COPY src src
# Cargo goes by the files' times, and these may be older than the empty ones above. It finds the crates of a mirror only with
# the configuration that names the mirror.
RUN --mount=type=secret,id=cargo,target=/.cargo/config.toml \
    find src client build.rs -exec touch {} + \
 && cargo build --offline --locked --profile "$PROFILE" -p outrigger \
 && folder="$(echo "$PROFILE" | sed 's/^dev$/debug/')" \
 && install -D "/target/$folder/outrigger" /root-fs/usr/bin/outrigger

# Its file system: the program and what it is linked with, a user, where names are looked up, and its two directories.
RUN ldd /root-fs/usr/bin/outrigger | sed -n 's/^[^/]*\(\/[^ ]*\) (.*/\1/p' | xargs -I{} install -D {} /root-fs{} \
 && mkdir -p /root-fs/etc /root-fs/tmp \
 && echo 'outrigger:x:65532:65532::/var/lib/outrigger:/nonexistent' > /root-fs/etc/passwd \
 && echo 'outrigger:x:65532:' > /root-fs/etc/group \
 && echo 'hosts: files dns' > /root-fs/etc/nsswitch.conf \
 && chmod 1777 /root-fs/tmp \
 && install -d -o 65532 -g 65532 -m 0750 /root-fs/var/lib/outrigger /root-fs/run/outrigger
COPY LICENSE /root-fs/usr/share/doc/outrigger/LICENSE

FROM ${RUNTIME}
COPY --from=build /root-fs/ /
ENV OUTRIGGER__NODE__DATA_DIR=/var/lib/outrigger \
    OUTRIGGER__SOCKET__PATH=/run/outrigger/outrigger.sock \
    OUTRIGGER_SOCKET=/run/outrigger/outrigger.sock
# By number: Kubernetes' runAsNonRoot goes by nothing else.
USER 65532:65532
WORKDIR /var/lib/outrigger
VOLUME /var/lib/outrigger
EXPOSE 6379/tcp 7117/udp 9464/tcp
HEALTHCHECK --interval=10s --timeout=5s --start-period=30s CMD ["/usr/bin/outrigger", "health"]
ENTRYPOINT ["/usr/bin/outrigger"]
CMD ["serve"]
