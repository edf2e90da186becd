//! `/events`: one JSON object a line, for as long as the reader stays.

use std::convert::Infallible;
use std::sync::Arc;

use axum::body::{Body, Bytes};
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use futures_util::stream::unfold;

use super::{Events, Filter, READERS_MAX};

/// The stream of the events that the query wants.
pub(crate) fn events(events: &Arc<Events>, query: &str) -> Response {
    let filter = match Filter::parse(query) {
        Ok(filter) => filter,
        Err(error) => return (StatusCode::BAD_REQUEST, error + "\n").into_response(),
    };
    let Some(watching) = events.watch(filter) else {
        let full = format!("{READERS_MAX} readers watch already, and no more may\n");
        return (StatusCode::SERVICE_UNAVAILABLE, full).into_response();
    };
    let parts = unfold(watching, async |mut watching| {
        let lines = Bytes::from(watching.next().await);
        Some((Ok::<_, Infallible>(lines), watching))
    });
    let headers = [
        (header::CONTENT_TYPE, "application/x-ndjson"),
        (header::CACHE_CONTROL, "no-store"),
        // A proxy that gathers what it hands on would hold events back.
        (header::HeaderName::from_static("x-accel-buffering"), "no"),
    ];
    (headers, Body::from_stream(parts)).into_response()
}
