# Not tested with a container engine. `make image` builds the same image with the same scripts.
#
#   docker build -f packaging/container/Dockerfile -t blockstore:0.7.0 .
FROM debian:bookworm-slim AS build
RUN apt-get update && apt-get install -y --no-install-recommends ca-certificates
COPY --from=mambaorg/micromamba:2 /bin/micromamba /usr/local/bin/
COPY . /source
RUN COMPRESSION=none /source/packaging/build-deb /deb \
 && /source/packaging/container/build-root /deb/*.deb /image \
 && chown 10001:10001 /image/data /image/join

FROM scratch
COPY --from=build /image /
USER 10001:10001
ENV PATH=/usr/bin LANG=C.UTF-8
ENTRYPOINT ["/usr/bin/tini", "--"]
CMD ["blockstore-container", "start"]
VOLUME /data
EXPOSE 7440/tcp 7441/tcp 7442/tcp 9000/tcp 9001/tcp
HEALTHCHECK --interval=10s --timeout=10s --start-period=60s CMD ["blockstore-container", "health"]
