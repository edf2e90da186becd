//! The `/events` handler, which streams newline-delimited JSON.

use std::convert::Infallible;
use std::sync::Arc;

use axum::body::{Body, Bytes};
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use futures_util::stream::unfold;

use crate::events::{Events, Filter, READERS_MAX};
use crate::health::NAMES_HIDDEN;

/// Streams the outcomes that match `query`, without their ids if `is_anonymous`.
pub(crate) fn events(events: &Arc<Events>, query: &str, is_anonymous: bool) -> Response {
    let filter = match Filter::parse(query) {
        Ok(filter) => filter,
        Err(error) => return (StatusCode::BAD_REQUEST, error + "\n").into_response(),
    };
    // The filter would confirm a guessed name.
    if is_anonymous && !filter.aggregates.is_empty() {
        return (StatusCode::FORBIDDEN, format!("{NAMES_HIDDEN}\n")).into_response();
    }
    let Some(subscription) = events.subscribe(filter, is_anonymous) else {
        let full = format!("the limit of {READERS_MAX} readers is reached\n");
        return (StatusCode::SERVICE_UNAVAILABLE, full).into_response();
    };
    let parts = unfold(subscription, async |mut subscription| {
        let lines = Bytes::from(subscription.next().await?);
        Some((Ok::<_, Infallible>(lines), subscription))
    });
    let headers = [
        (header::CONTENT_TYPE, "application/x-ndjson"),
        (header::CACHE_CONTROL, "no-store"),
        // Stop nginx from buffering the stream.
        (header::HeaderName::from_static("x-accel-buffering"), "no"),
    ];
    (headers, Body::from_stream(parts)).into_response()
}
