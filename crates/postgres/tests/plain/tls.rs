//! TLS settings, and servers that decline TLS.

use anyhow::Result;
use postrider_postgres::{Admin, Server, UrlError};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpListener;

#[tokio::test]
async fn prefer_falls_back_only_if_the_server_declines_tls() -> Result<()> {
    for (answer, expected_connections, cause) in [
        ("N", 2, "connect to"),
        ("E", 1, "the server answered with an error"),
        ("HTTP/1.1 400 Bad Request", 1, "check the host and the port"),
        ("S and then no handshake", 1, "set sslmode=disable"),
        ("", 1, "encrypt the session"),
    ] {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let server = Server::parse(&format!("postgres://u:p@{}/d?sslmode=prefer", listener.local_addr()?))?;
        let mut connections = 0;
        let serve = async {
            while let Ok((mut socket, _)) = listener.accept().await {
                connections += 1;
                socket.read_exact(&mut [0; 8]).await?;
                socket.write_all(answer.as_bytes()).await?;
            }
            anyhow::Ok(())
        };
        let error = tokio::select! {
            ended = serve => panic!("the listener ended: {ended:?}"),
            connected = Admin::connect(&server) => connected.map(drop).expect_err("it is not a database"),
        };
        assert_eq!(connections, expected_connections, "{answer}: {error}");
        assert!(error.to_string().contains(cause), "{answer}: {error}");
    }
    Ok(())
}

#[test]
fn wrong_settings_are_found_before_connecting() {
    for query in [
        "sslmode=verify-ca&sslrootcert=/nowhere",
        "sslmode=sometimes",
        "sslmode=verify-ca&sslrootcert=system",
    ] {
        let parsed = Server::parse(&format!("postgres://u@localhost/d?{query}"));
        assert!(matches!(parsed, Err(UrlError::Certificate { .. } | UrlError::Value { .. })), "{query}");
    }
}
