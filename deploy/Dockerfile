# Builds the image from binaries compiled on the host. `cargo xtask containers --image` copies the
# stripped binaries to bin/ in a build context and builds arustio/arustio:local from it.
# Dockerfile.source builds the same image but compiles in a container. Keep the final stages of the
# two files identical.
ARG BASE=debian:bookworm-slim

FROM ${BASE} AS root
COPY image-root.sh /
COPY bin/ /bin-of-host/
RUN sh /image-root.sh /image /bin-of-host/* && mkdir /empty

FROM scratch
LABEL org.opencontainers.image.title="Arustio" \
      org.opencontainers.image.licenses="Apache-2.0"
COPY --from=root /image/ /
# Directories owned by the arustio user. /data is for files that commands in the container copy out
# of Arustio, /etc/arustio is for a configuration file, a cluster key or a join token, and
# /run/arustio receives the server's local token.
COPY --from=root --chown=10001:10001 /empty/ /var/lib/arustio/
COPY --from=root --chown=10001:10001 /empty/ /etc/arustio/
COPY --from=root --chown=10001:10001 /empty/ /run/arustio/
COPY --from=root --chown=10001:10001 /empty/ /data/
COPY --from=root --chown=10001:10001 /empty/ /tmp/
USER 10001:10001
WORKDIR /data
# Listen on all of the container's interfaces. Clients outside the container need an access token.
ENV PATH=/usr/local/bin \
    HOME=/var/lib/arustio \
    SSL_CERT_FILE=/etc/ssl/certs/ca-certificates.crt \
    ARUSTIO_SERVER__DATA_DIR=/var/lib/arustio \
    ARUSTIO_SERVER__LISTEN=[::]:7411 \
    ARUSTIO_HTTP__LISTEN=[::]:7413
EXPOSE 7411 7412 7413 7414
STOPSIGNAL SIGTERM
HEALTHCHECK --interval=5s --timeout=5s --start-period=30s --retries=3 \
    CMD ["arustio-server", "health"]
ENTRYPOINT ["arustio-server"]
