//! Tests of the HTTP server over real connections, including malformed requests and slow clients.

mod anonymous;

use std::path::PathBuf;

use postrider_config::Sources;
use postrider_relay::{Lsn, Outcome, OutcomeKind, Position};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use super::*;
use crate::health::Health;
use crate::logs::recent::Recent;

/// Starts a server, which stops when the returned value is dropped.
async fn server(http: &Http, health_state: &Arc<HealthState>, timeouts: Timeouts) -> (String, Server) {
    server_with_log(http, health_state, timeouts, Recent::default()).await
}

async fn server_with_log(
    http: &Http,
    health_state: &Arc<HealthState>,
    timeouts: Timeouts,
    log: Recent,
) -> (String, Server) {
    let admission = Admission::new(http.token_file.as_deref()).expect("read the token");
    let (listener, address) = bind(&http.listen).await.expect("bind").expect("it is on");
    let app = AppState {
        slot: "mine".into(),
        health_state: Arc::clone(health_state),
        metrics: Arc::new(Metrics::new("mine")),
        page: Arc::new(Page::new(&Sources::default().load().expect("the defaults"), log)),
        audience: admission.audience(address),
    };
    // This response is larger than any socket buffer.
    let large = Router::new().route("/large", get(|| async { vec![b'x'; 64 << 20] }));
    let address = format!("127.0.0.1:{}", address.port());
    let mut server = Server::new(Arc::clone(health_state));
    server.serve(listener, router(app).merge(large), admission, timeouts);
    (address, server)
}

fn http() -> Http {
    Http { listen: "127.0.0.1:0".to_owned(), token_file: None, stalled_after: Duration::from_secs(60) }
}

/// Sends raw bytes and returns everything received until the server closes the connection.
async fn send_raw(address: &str, request: &str) -> String {
    let mut stream = TcpStream::connect(address).await.expect("connect");
    stream.write_all(request.as_bytes()).await.expect("send");
    let mut response = Vec::new();
    // A server that closes with unread input resets the connection. Keep what arrived before the reset.
    let _ = stream.read_to_end(&mut response).await;
    String::from_utf8_lossy(&response).into_owned()
}

#[tokio::test]
async fn endpoints_report_the_published_health() {
    let health_state = Arc::new(HealthState::new());
    let http = http();
    let (address, _server) = server(&http, &health_state, Timeouts::default()).await;
    for (ready, path, code, body) in [
        (Err(NotReady::Starting), "/livez", 200, "ok\n"),
        (Err(NotReady::Starting), "/readyz", 503, "{\"ready\":false,\"reason\":\"starting\"}\n"),
        (Err(NotReady::Standby), "/readyz", 503, "{\"ready\":false,\"reason\":\"standby\"}\n"),
        (Err(NotReady::Standby), "/readyz?standby=ok", 200, "{\"ready\":true,\"reason\":\"standby\"}\n"),
        (Err(NotReady::Broker), "/readyz?standby=ok", 503, "{\"ready\":false,\"reason\":\"broker\"}\n"),
        (Ok(()), "/readyz", 200, "{\"ready\":true}\n"),
        (Ok(()), "/livez", 200, "ok\n"),
    ] {
        health_state.publish(Health { ready, detail: String::new(), relay: None, slot: None });
        let response = fetch(&http, &address, path).await.expect("fetch");
        assert_eq!(response, (code, body.to_owned()), "{path} while {ready:?}");
    }
    let (code, page) = fetch(&http, &address, "/metrics").await.expect("fetch");
    assert!(code == 200 && page.contains("postrider_ready{slot=\"mine\",reason=\"ready\"} 1\n"), "{page}");
    let (code, page) = fetch(&http, &address, "/status").await.expect("fetch");
    let status: Status = serde_json::from_str(&page).expect("the documented keys");
    assert!(code == 200 && status.ready && status.slot == "mine", "{page}");
    let (code, page) = fetch(&http, &address, "/").await.expect("fetch");
    assert!(code == 200 && page.starts_with("<!DOCTYPE html>"), "{page}");
    assert_eq!(fetch(&http, &address, "/nowhere").await.expect("fetch").0, 404);

    let error = bind(&address).await.expect_err("the port is in use").to_string();
    assert!(error.starts_with(&format!("listen on http.listen = {address}: ")), "{error}");
    assert!(bind("").await.expect("off").is_none());
}

#[tokio::test]
async fn invalid_requests_are_rejected_with_a_reason() {
    let (address, _server) = server(&http(), &Arc::new(HealthState::new()), Timeouts::default()).await;
    let close = "Host: a\r\nConnection: close\r\n";
    for (request, code, text) in [
        (format!("GET /nowhere HTTP/1.1\r\n{close}\r\n"), 404, "content-length: 0"),
        (format!("POST /status HTTP/1.1\r\n{close}\r\n"), 405, "allow: GET, HEAD"),
        (format!("DELETE /nowhere HTTP/1.1\r\n{close}\r\n"), 405, "GET or HEAD"),
        (
            format!("GET /livez HTTP/1.1\r\n{close}Content-Length: 5\r\n\r\nhello"),
            413,
            "must not have a body",
        ),
        (
            format!("GET /livez HTTP/1.1\r\n{close}Content-Length: 99999999999\r\n\r\n"),
            413,
            "not have a body",
        ),
        (format!("GET /livez HTTP/1.1\r\n{close}Transfer-Encoding: chunked\r\n\r\n"), 413, "not have a body"),
        (format!("GET /livez HTTP/1.1\r\n{close}A: {}\r\n\r\n", "a".repeat(20_000)), 431, ""),
        (format!("GET /{} HTTP/1.1\r\n{close}\r\n", "a".repeat(20_000)), 4, ""),
        (format!("GET /livez HTTP/1.1\r\n{}{close}\r\n", "A: a\r\n".repeat(200)), 431, ""),
        ("no HTTP at all\r\n\r\n".to_owned(), 400, ""),
        (format!("HEAD /livez HTTP/1.1\r\n{close}\r\n"), 200, "content-length: 3"),
    ] {
        let response = send_raw(&address, &request).await;
        let first = request.lines().next().unwrap_or_default();
        let expected = format!("HTTP/1.1 {code}");
        assert!(response.starts_with(&expected) && response.contains(text), "{first:.60}: {response}");
    }
}

#[tokio::test]
async fn idle_connections_do_not_lock_out_new_clients() {
    let http = http();
    let (address, _server) = server(&http, &Arc::new(HealthState::new()), Timeouts::default()).await;
    let mut idle = Vec::new();
    for _ in 0..1000 {
        let mut stream = TcpStream::connect(&address).await.expect("connect");
        // An incomplete request counts as idle.
        stream.write_all(b"GET /livez HTTP/1.1\r\nHost: ").await.expect("begin a request");
        idle.push(stream);
    }
    // The server evicts the oldest connections above its limit.
    for stream in &mut idle[..1000 - connections::CONNECTIONS_MAX] {
        let end = stream.read(&mut [0; 1]).await;
        assert!(matches!(end, Ok(0) | Err(_)), "{end:?}");
    }
    // The accept queue is now empty, so this request does not race its timeout. Every connection slot is still taken.
    assert_eq!(fetch(&http, &address, "/livez").await.expect("fetch").0, 200);
}

#[tokio::test]
async fn slow_clients_are_disconnected() {
    let timeouts = Duration::from_millis(200);
    let timeouts = Timeouts { head: timeouts, response: timeouts };
    let (address, _server) = server(&http(), &Arc::new(HealthState::new()), timeouts).await;
    // The server times out a client that sends nothing, sends half a request, or idles after a response.
    for request in ["", "GET /livez HTTP/1.1\r\nHost: ", "GET /livez HTTP/1.1\r\nHost: a\r\n\r\n"] {
        let response = send_raw(&address, request).await;
        assert_eq!(response.contains("ok\n"), request.ends_with("\r\n\r\n"), "{request}: {response}");
    }
    // This client never reads its response. Its writes fail once the server has closed the connection.
    let mut stream = TcpStream::connect(&address).await.expect("connect");
    stream.write_all(b"GET /large HTTP/1.1\r\nHost: a\r\n\r\n").await.expect("ask");
    let closed = async {
        while stream.write_all(b" ").await.is_ok() {
            tokio::time::sleep(timeouts.response).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(60), closed).await.expect("the server closes the connection");
}

#[tokio::test]
async fn a_configured_token_is_required() {
    let file = tempfile::NamedTempFile::new().expect("create a file").into_temp_path();
    std::fs::write(&file, "t0ken\n").expect("write the token");
    let with_token = Http { token_file: Some(file.to_path_buf()), ..http() };
    let (address, _server) = server(&with_token, &Arc::new(HealthState::new()), Timeouts::default()).await;
    for (path, without) in
        [("/livez", 200), ("/readyz", 503), ("/metrics", 401), ("/", 401), ("/status", 401), ("/x", 401)]
    {
        assert_eq!(fetch(&http(), &address, path).await.expect("fetch").0, without, "{path}");
    }
    for (path, with) in [("/livez", 200), ("/metrics", 200), ("/status", 200), ("/x", 404)] {
        assert_eq!(fetch(&with_token, &address, path).await.expect("fetch").0, with, "{path}");
    }
    for (authorization, code) in [
        ("bearer t0ken", 200),
        // "anybody:t0ken", as a browser sends it.
        ("Basic YW55Ym9keTp0MGtlbg==", 200),
        ("Basic YW55Ym9keTp0b2tlbg==", 401),
        ("Basic t0ken", 401),
        ("Bearer t0ke", 401),
        ("Bearer t0kenn", 401),
        ("Bearer ", 401),
        ("t0ken", 401),
    ] {
        let request = format!("GET /status HTTP/1.0\r\nAuthorization: {authorization}\r\n\r\n");
        let response = send_raw(&address, &request).await;
        assert!(response.starts_with(&format!("HTTP/1.0 {code}")), "{authorization}: {response}");
    }
    for (token, text) in
        [("", "expected a token"), ("two words", "expected a token"), ("t\u{f6}ken", "expected")]
    {
        std::fs::write(&file, token).expect("write the token");
        let error = Admission::new(Some(&file)).err().expect("no token").to_string();
        assert!(error.starts_with("read http.token_file /") && error.contains(text), "{error}");
    }
    std::fs::remove_file(&file).expect("remove the token");
    let error = fetch(&with_token, &address, "/status").await.expect_err("no file").to_string();
    assert!(error.starts_with("read http.token_file /"), "{error}");
    assert!(Admission::new(Some(&PathBuf::from("/nonexistent"))).is_err());
}

/// Requests `path` and reads only the status line.
async fn begin_response(address: &str, path: &str) -> TcpStream {
    let mut stream = TcpStream::connect(address).await.expect("connect");
    stream
        .write_all(format!("GET {path} HTTP/1.1\r\nHost: localhost\r\n\r\n").as_bytes())
        .await
        .expect("send");
    let mut status = [0; 15];
    stream.read_exact(&mut status).await.expect("read the status line");
    assert_eq!(&status, b"HTTP/1.1 200 OK");
    stream
}

#[tokio::test]
async fn shutdown_sends_buffered_outcomes_despite_a_client_that_does_not_read() {
    let health_state = Arc::new(HealthState::new());
    let (address, server) = server(&http(), &health_state, Timeouts::default()).await;
    let _stalled = begin_response(&address, "/large").await;
    let mut events = begin_response(&address, "/events").await;
    let outcome = Outcome {
        position: Position { commit_lsn: Lsn(16), index: 0 },
        message_id: Some("the-last-event".into()),
        aggregate: None,
        event_type: None,
        committed_us: 0,
        fate: OutcomeKind::Delivered,
    };
    // The server's tasks cannot run between these two calls.
    health_state.events.broadcast(0, &[outcome]);
    server.finish().await;

    let mut received = String::new();
    events.read_to_string(&mut received).await.expect("read to the end");
    assert!(received.contains("the-last-event"), "{received}");
    assert!(received.ends_with("\r\n0\r\n\r\n"), "the stream ends with the final chunk: {received}");
}
