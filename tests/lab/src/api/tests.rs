//! The client against a scripted server on loopback.

use std::io::{BufReader, Write as _};
use std::net::TcpListener;
use std::thread;

use super::*;

const OK: &str = "HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nok";
const EVENTS: &str =
    "HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n3\r\n1\n2\r\n2\r\n3\n\r\n";

fn pair() -> (TcpListener, Api) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let api = Api::plain(listener.local_addr().unwrap());
    (listener, api)
}

/// Serves one connection while `client` runs, and closes it after the last response.
fn serve(listener: &TcpListener, responses: &[&str], client: impl FnOnce()) {
    thread::scope(|scope| {
        scope.spawn(|| {
            let (socket, _) = listener.accept().unwrap();
            socket.set_read_timeout(Some(Wait::TIMEOUT)).unwrap();
            let mut lines = BufReader::new(&socket).lines();
            for response in responses {
                while !lines.next().unwrap().unwrap().is_empty() {}
                (&socket).write_all(response.as_bytes()).unwrap();
            }
        });
        client();
    });
}

#[test]
fn a_connection_is_kept_until_the_server_closes_it() {
    let (listener, mut api) = pair();
    for _ in 0..2 {
        serve(&listener, &[OK, OK], || {
            assert_eq!([api.text("/").unwrap(), api.text("/").unwrap()], ["ok"; 2]);
        });
    }
}

#[test]
fn only_a_request_without_a_connection_counts_as_not_sent() {
    let ((listener, mut api), request) = (pair(), Request::get("/"));
    for response in ["", &OK[..OK.len() - 1]] {
        serve(&listener, &[response], || {
            assert!(matches!(api.exchange(&request), Err(ApiError::Unknown(..))));
        });
    }
    // The kernel accepts the connection, and no response follows.
    let mut api = api
        .timeout(Duration::from_millis(10))
        .connect_timeout(Wait::TIMEOUT);
    assert!(matches!(api.exchange(&request), Err(ApiError::Unknown(..))));
    drop(listener);
    assert!(matches!(api.exchange(&request), Err(ApiError::NotSent(..))));
}

#[test]
fn a_watch_joins_chunks_and_tells_its_end_from_a_lost_connection() {
    let (listener, mut api) = pair();
    for (end, expected) in [("0\r\n\r\n", Some(None)), ("", None)] {
        serve(&listener, &[&format!("{EVENTS}{end}")], || {
            api.send(&Request::get("/")).unwrap();
            assert_eq!(api.event().unwrap(), Some(json!(1)));
            assert_eq!(api.event().unwrap(), Some(json!(23)));
            assert_eq!(api.event().ok(), expected);
        });
    }
}
