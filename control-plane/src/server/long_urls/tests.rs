//! Requests through the stream and hyper, in pieces of several sizes.

use std::convert::Infallible;

use axum::body::Body;
use http::Response;
use pintle_http::server::{self, Handler};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::sync::mpsc;

use super::*;

/// A request's path, its whole query, its header `a` and its body; or the code that refuses it.
type Seen = Result<[String; 4], u16>;

async fn seen(input: Vec<u8>, piece: usize, count: usize) -> Vec<Seen> {
    let (near, far) = tokio::io::duplex(piece);
    let (requests, mut received) = mpsc::unbounded_channel();
    let handler = Handler::new(move |request| {
        let (requests, restored) = (requests.clone(), restore(request));
        async move {
            let seen = match restored.map(Request::into_parts) {
                Err(status) => Err(status.code),
                Ok((parts, body)) => {
                    assert!(!parts.headers.contains_key(&*HEADER));
                    let body = axum::body::to_bytes(Body::new(body), usize::MAX).await;
                    let header = parts.headers.get("a").map(|it| it.to_str().unwrap());
                    Ok([
                        parts.uri.path().to_owned(),
                        long_query::whole(&parts.uri, &parts.extensions).to_owned(),
                        header.unwrap_or_default().to_owned(),
                        String::from_utf8(body.unwrap().into()).unwrap(),
                    ])
                }
            };
            requests.send(seen).unwrap();
            Ok::<_, Infallible>(Response::new(Body::empty()))
        }
    });
    tokio::spawn(server::serve(
        &server::settings(),
        Stream::new(far),
        handler,
    ));
    let (mut reader, mut writer) = tokio::io::split(near);
    tokio::spawn(async move { reader.read_to_end(&mut Vec::new()).await });
    writer.write_all(&input).await.unwrap();
    let mut all = Vec::new();
    while all.len() < count {
        all.push(received.recv().await.expect("a request"));
    }
    all
}

fn request(path: &str, query: &str, header: &str, body: &str) -> [String; 4] {
    [path, query, header, body].map(str::to_owned)
}

fn selector(length: usize) -> String {
    format!("watch=1&labelSelector={}&limit=5", "x".repeat(length))
}

#[tokio::test]
async fn http1_has_long_urls_between_bodies_that_stay_unchanged() {
    let query = selector(70_000);
    let long = format!("GET /long?{query} HTTP/1.1\r\na: b\r\n\r\n");
    let length = long.len();
    let input = [
        &long,
        &format!("POST /sized HTTP/1.1\r\nContent-Length: {length}\r\n\r\n{long}"),
        &format!(
            "POST /chunked HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n{length:x}\r\n{long}\r\n0\r\nt: u\r\n\r\n"
        ),
        &long,
        &format!("GET /other?other={} HTTP/1.1\r\n\r\n", "x".repeat(70_000)),
    ];
    let input = input.map(String::as_str).concat();
    let expected = [
        Ok(request("/long", &query, "b", "")),
        Ok(request("/sized", "", "", &long)),
        Ok(request("/chunked", "", "", &long)),
        Ok(request("/long", &query, "b", "")),
        Err(414),
    ];
    for piece in [13, 5000, 1 << 20] {
        assert!(
            seen(input.clone().into(), piece, 5).await == expected,
            "{piece}"
        );
    }
}

#[tokio::test]
async fn http2_has_long_urls_and_keeps_its_table() {
    for (length, piece) in [
        (20_000, 13),
        (50_000, 5000),
        (70_000, 13),
        (1_000_000, 1 << 21),
    ] {
        let query = selector(length);
        let path = format!("/long?{query}");
        let input = [
            &b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0"[..],
            &http2::get(1, &path, false),
            &http2::get(3, &path, true),
            // `GET /`, with the newest entry of the table.
            b"\0\0\x07\x01\x05\0\0\0\x05\x82\x87\x84\x01\x01x\xbe",
        ];
        let long = Ok(request("/long", &query, "b", ""));
        let expected = [long.clone(), long, Ok(request("/", "", "b", ""))];
        assert!(seen(input.concat(), piece, 3).await == expected, "{length}");
    }
}

#[tokio::test]
async fn an_upgraded_connection_passes_at_once() {
    let input = b"GET / HTTP/1.1\r\nUpgrade: SPDY/3.1\r\n\r\nno end of line";
    let mut output = Vec::new();
    let mut stream = Stream::new(&input[..]);
    let read = stream.read_to_end(&mut output).await;
    assert_eq!((read.unwrap(), &output[..]), (input.len(), &input[..]));
}
