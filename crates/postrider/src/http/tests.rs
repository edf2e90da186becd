//! The pages by real connections, with clients that behave and clients that do not.

use std::path::PathBuf;

use super::*;
use crate::config::Sources;
use crate::http::health::Health;
use crate::logs::recent::Recent;

/// A server with these rules; it ends with the returned set.
async fn server(http: &Http, board: &Arc<Board>, patience: Patience) -> (String, JoinSet<()>) {
    let page = Page::new(&Sources::default().load().expect("the defaults"), Recent::default());
    let source = Source {
        slot: "mine".into(),
        board: Arc::clone(board),
        metrics: Arc::new(Metrics::new("mine")),
        page: Arc::new(page),
    };
    // More than a socket's buffers take, however large the system makes them.
    let large = Router::new().route("/large", get(|| async { vec![b'x'; 64 << 20] }));
    let admission = Admission::new(http.token_file.as_deref()).expect("read the token");
    let listener = bind(&http.listen, admission.has_token()).await.expect("bind").expect("it is on");
    let address = listener.local_addr().expect("bound").to_string();
    let mut server = JoinSet::new();
    server.spawn(connections::serve(listener, router(source).merge(large), admission, patience));
    (address, server)
}

fn http() -> Http {
    Http { listen: "127.0.0.1:0".to_owned(), token_file: None, stalled_after: Duration::from_secs(60) }
}

/// Sends `request` as it is; what comes until the server closes.
async fn say(address: &str, request: &str) -> String {
    let mut stream = TcpStream::connect(address).await.expect("connect");
    stream.write_all(request.as_bytes()).await.expect("send");
    let mut answer = Vec::new();
    // A server that closes with something unread resets the connection; what it said before counts.
    let _ = stream.read_to_end(&mut answer).await;
    String::from_utf8_lossy(&answer).into_owned()
}

#[tokio::test]
async fn the_pages_say_how_the_board_is() {
    let board = Arc::new(Board::new());
    let http = http();
    let (address, _server) = server(&http, &board, Patience::default()).await;
    for (ready, path, code, body) in [
        (Err(NotReady::Starting), "/livez", 200, "ok\n"),
        (Err(NotReady::Starting), "/readyz", 503, "{\"ready\":false,\"reason\":\"starting\"}\n"),
        (Err(NotReady::Standby), "/readyz", 503, "{\"ready\":false,\"reason\":\"standby\"}\n"),
        (Err(NotReady::Standby), "/readyz?standby=ok", 200, "{\"ready\":true,\"reason\":\"standby\"}\n"),
        (Err(NotReady::Broker), "/readyz?standby=ok", 503, "{\"ready\":false,\"reason\":\"broker\"}\n"),
        (Ok(()), "/readyz", 200, "{\"ready\":true}\n"),
        (Ok(()), "/livez", 200, "ok\n"),
    ] {
        board.publish(Health { ready, detail: String::new(), relay: None, slot: None });
        let answer = fetch(&http, &address, path).await.expect("fetch");
        assert_eq!(answer, (code, body.to_owned()), "{path} while {ready:?}");
    }
    let (code, page) = fetch(&http, &address, "/metrics").await.expect("fetch");
    assert!(code == 200 && page.contains("postrider_ready{slot=\"mine\",reason=\"ready\"} 1\n"), "{page}");
    let (code, page) = fetch(&http, &address, "/status").await.expect("fetch");
    let status: Status = serde_json::from_str(&page).expect("the documented keys");
    assert!(code == 200 && status.ready && status.slot == "mine", "{page}");
    let (code, page) = fetch(&http, &address, "/").await.expect("fetch");
    assert!(code == 200 && page.starts_with("<!DOCTYPE html>"), "{page}");
    assert_eq!(fetch(&http, &address, "/nowhere").await.expect("fetch").0, 404);

    let error = bind(&address, false).await.expect_err("the port is in use").to_string();
    assert!(error.starts_with(&format!("listen on http.listen = {address}: ")), "{error}");
    assert!(bind("", false).await.expect("off").is_none());
}

#[tokio::test]
async fn what_is_no_question_is_refused_in_words() {
    let (address, _server) = server(&http(), &Arc::new(Board::new()), Patience::default()).await;
    let close = "Host: a\r\nConnection: close\r\n";
    for (request, code, words) in [
        (format!("GET /nowhere HTTP/1.1\r\n{close}\r\n"), 404, "content-length: 0"),
        (format!("POST /status HTTP/1.1\r\n{close}\r\n"), 405, "allow: GET, HEAD"),
        (format!("DELETE /nowhere HTTP/1.1\r\n{close}\r\n"), 405, "GET or HEAD"),
        (
            format!("GET /livez HTTP/1.1\r\n{close}Content-Length: 5\r\n\r\nhello"),
            413,
            "no page takes a body",
        ),
        (format!("GET /livez HTTP/1.1\r\n{close}Content-Length: 99999999999\r\n\r\n"), 413, "no page takes"),
        (format!("GET /livez HTTP/1.1\r\n{close}Transfer-Encoding: chunked\r\n\r\n"), 413, "no page takes"),
        (format!("GET /livez HTTP/1.1\r\n{close}A: {}\r\n\r\n", "a".repeat(20_000)), 431, ""),
        (format!("GET /{} HTTP/1.1\r\n{close}\r\n", "a".repeat(20_000)), 4, ""),
        (format!("GET /livez HTTP/1.1\r\n{}{close}\r\n", "A: a\r\n".repeat(200)), 431, ""),
        ("no HTTP at all\r\n\r\n".to_owned(), 400, ""),
        (format!("HEAD /livez HTTP/1.1\r\n{close}\r\n"), 200, "content-length: 3"),
    ] {
        let answer = say(&address, &request).await;
        let first = request.lines().next().unwrap_or_default();
        let expected = format!("HTTP/1.1 {code}");
        assert!(answer.starts_with(&expected) && answer.contains(words), "{first:.60}: {answer}");
    }
}

#[tokio::test]
async fn a_thousand_idle_connections_keep_nobody_out() {
    let http = http();
    let (address, _server) = server(&http, &Arc::new(Board::new()), Patience::default()).await;
    let mut idle = Vec::new();
    for _ in 0..1000 {
        let mut stream = TcpStream::connect(&address).await.expect("connect");
        // Half a request is as idle as none.
        stream.write_all(b"GET /livez HTTP/1.1\r\nHost: ").await.expect("begin a request");
        idle.push(stream);
    }
    assert_eq!(fetch(&http, &address, "/livez").await.expect("fetch").0, 200);
    // The server has closed all but its share, the oldest first.
    for stream in &mut idle[..1000 - connections::CONNECTIONS_MAX] {
        let end = stream.read(&mut [0; 1]).await;
        assert!(matches!(end, Ok(0) | Err(_)), "{end:?}");
    }
}

#[tokio::test]
async fn a_slow_client_is_left() {
    let patience = Duration::from_millis(200);
    let patience = Patience { head: patience, answer: patience };
    let (address, _server) = server(&http(), &Arc::new(Board::new()), patience).await;
    // Asks nothing; asks half; asks and goes on holding the connection: the server ends each.
    for request in ["", "GET /livez HTTP/1.1\r\nHost: ", "GET /livez HTTP/1.1\r\nHost: a\r\n\r\n"] {
        let answer = say(&address, request).await;
        assert_eq!(answer.contains("ok\n"), request.ends_with("\r\n\r\n"), "{request}: {answer}");
    }
    // Asks, and does not read: once the server has gone, what is sent to it is refused.
    let mut stream = TcpStream::connect(&address).await.expect("connect");
    stream.write_all(b"GET /large HTTP/1.1\r\nHost: a\r\n\r\n").await.expect("ask");
    let left = async {
        while stream.write_all(b" ").await.is_ok() {
            tokio::time::sleep(patience.answer).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(60), left).await.expect("the server goes");
}

#[tokio::test]
async fn a_token_is_wanted_where_a_file_names_one() {
    let file = std::env::temp_dir().join(format!("postrider-token-{}", std::process::id()));
    std::fs::write(&file, "t0ken\n").expect("write the token");
    let with_token = Http { token_file: Some(file.clone()), ..http() };
    let (address, _server) = server(&with_token, &Arc::new(Board::new()), Patience::default()).await;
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
        let answer = say(&address, &request).await;
        assert!(answer.starts_with(&format!("HTTP/1.0 {code}")), "{authorization}: {answer}");
    }
    for (token, words) in
        [("", "expected a token"), ("two words", "expected a token"), ("t\u{f6}ken", "expected")]
    {
        std::fs::write(&file, token).expect("write the token");
        let error = Admission::new(Some(&file)).err().expect("no token").to_string();
        assert!(error.starts_with("read http.token_file /") && error.contains(words), "{error}");
    }
    std::fs::remove_file(&file).expect("remove the token");
    let error = fetch(&with_token, &address, "/status").await.expect_err("no file").to_string();
    assert!(error.starts_with("read http.token_file /"), "{error}");
    assert!(Admission::new(Some(&PathBuf::from("/nonexistent"))).is_err());
}
