# The relay in an image without a shell. From the top of the checkout:
#   docker build --tag postrider --file crates/postrider/dist/Dockerfile .

FROM rust:1.100-bookworm AS build
WORKDIR /postrider
COPY . .
# Shown by `postrider --version`.
ARG BUILD_COMMIT
# `release`, the profile of `cargo install`, builds sooner.
ARG PROFILE=release-lto
RUN --mount=type=cache,target=/usr/local/cargo/registry \
    --mount=type=cache,target=/postrider/target \
    cargo build --profile "$PROFILE" --locked --package postrider \
    && strip --strip-all -o /usr/bin/postrider "target/$PROFILE/postrider"

# The C library and the certificates of public authorities; the user is 65532.
FROM gcr.io/distroless/cc-debian13:nonroot
COPY --from=build /usr/bin/postrider /usr/bin/postrider
COPY sql /usr/share/postrider/sql
COPY LICENSE-APACHE LICENSE-MIT /usr/share/doc/postrider/
# Listen on all of the container's interfaces, so that the port can be published.
ENV POSTRIDER_HTTP_LISTEN=0.0.0.0:9465
EXPOSE 9465
# Checks only the main loop, not PostgreSQL or RabbitMQ.
HEALTHCHECK --interval=10s --timeout=5s --start-period=10s --retries=3 CMD ["/usr/bin/postrider", "status", "--live"]
ENTRYPOINT ["/usr/bin/postrider"]
CMD ["run"]
