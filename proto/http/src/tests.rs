//! Clients and servers of this crate against each other.

use std::future::ready;
use std::sync::Arc;

use axum::body::Body;
use http::{Request, Response, StatusCode, Version};
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, duplex};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Notify, mpsc};
use tokio_util::sync::CancellationToken;
use tonic::transport::Endpoint;
use tower::ServiceExt as _;

use crate::server::{self, Handler, Settings};
use crate::{client, limits, listener};

fn request<B: Default>() -> Request<B> {
    Request::get("http://server/").body(B::default()).unwrap()
}

fn hello() -> Handler {
    Handler::new(|_| ready(Ok(Response::new("hello".to_owned()))))
}

/// Responds with the request's headers.
fn mirror() -> Handler {
    Handler::new(|request| {
        let mut response = Response::new(String::new());
        *response.headers_mut() = request.into_parts().0.headers;
        ready(Ok(response))
    })
}

async fn get(settings: &Settings, version: Version) -> hyper::Result<Response<Incoming>> {
    send(settings, version, hello(), request()).await
}

async fn send(
    settings: &Settings,
    version: Version,
    handler: Handler,
    request: Request<String>,
) -> hyper::Result<Response<Incoming>> {
    let (near, far) = duplex(4096);
    tokio::spawn(server::serve(settings, far, handler));
    if version == Version::HTTP_2 {
        let (mut sender, driver) = client::http2(&client::http2_settings(), near).await?;
        tokio::spawn(driver);
        sender
            .send_request(request.map(tonic::body::Body::new))
            .await
    } else {
        let (mut sender, driver) = client::http1(&client::http1_settings(), near).await?;
        tokio::spawn(driver);
        sender.send_request(request.map(Body::new)).await
    }
}

#[tokio::test]
async fn both_versions_keep_the_length_of_a_body() {
    for version in [Version::HTTP_11, Version::HTTP_2] {
        let response = get(&server::settings(), version).await.unwrap();
        assert_eq!(response.version(), version);
        assert_eq!(response.headers()["content-length"], "5");
        let body = axum::body::to_bytes(Body::new(response.into_body()), 100);
        assert_eq!(body.await.unwrap(), "hello");
    }
}

#[tokio::test]
async fn a_server_of_one_version_refuses_the_other() {
    let http1_only = server::settings().http1_only();
    get(&http1_only, Version::HTTP_2).await.unwrap_err();
    let grpc = listener::grpc_settings();
    get(&grpc, Version::HTTP_11).await.unwrap_err();
}

#[tokio::test]
async fn requests_go_to_the_given_executor() {
    let (handed, mut requests) = mpsc::unbounded_channel();
    let settings = server::settings_with(move |request| drop(handed.send(request)));
    let run_one = async { requests.recv().await.unwrap().await };
    let (response, ()) = tokio::join!(get(&settings, Version::HTTP_2), run_one);
    assert_eq!(response.unwrap().status(), StatusCode::OK);
}

#[tokio::test]
async fn an_upgraded_connection_carries_bytes() {
    let (near, far) = duplex(4096);
    let handler = Handler::new(|request| {
        tokio::spawn(async move {
            let mut stream = TokioIo::new(hyper::upgrade::on(request).await.unwrap());
            stream.write_all(b"raw").await.unwrap();
        });
        let response = Response::builder().status(StatusCode::SWITCHING_PROTOCOLS);
        ready(Ok(response.body(String::new()).unwrap()))
    });
    tokio::spawn(server::serve_with_upgrades(
        &server::settings(),
        far,
        handler,
    ));
    let (mut sender, driver) = client::http1(&client::http1_settings(), near)
        .await
        .unwrap();
    tokio::spawn(driver);
    let upgrade = Request::get("/").header("upgrade", "raw");
    let response = sender.send_request(upgrade.body(Body::empty()).unwrap());
    let stream = hyper::upgrade::on(response.await.unwrap()).await.unwrap();
    let (mut stream, mut text) = (TokioIo::new(stream), String::new());
    stream.read_to_string(&mut text).await.unwrap();
    assert_eq!(text, "raw");
}

#[tokio::test]
async fn a_shutdown_closes_the_listener_and_finishes_the_request_in_flight() {
    let socket = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = socket.local_addr().unwrap();
    let shutdown = CancellationToken::new();
    let release = Arc::new(Notify::new());
    let (stop, released) = (shutdown.clone(), release.clone());
    let handler = move |_: &TcpStream| {
        let (stop, released) = (stop.clone(), released.clone());
        Handler::new(move |_| {
            stop.cancel();
            let released = released.clone();
            async move {
                released.notified().await;
                Ok(Response::new(String::new()))
            }
        })
    };
    let settings = listener::grpc_settings();
    let server = tokio::spawn(listener::serve(socket, settings, handler, shutdown.clone()));
    let endpoint = Endpoint::from_static("http://never-resolved.invalid");
    let channel = client::channel(endpoint, move || TcpStream::connect(address));
    let response = tokio::spawn(channel.await.unwrap().oneshot(request()));

    shutdown.cancelled().await;
    while TcpStream::connect(address).await.is_ok() {
        tokio::task::yield_now().await;
    }
    assert!(!server.is_finished());
    release.notify_one();
    assert_eq!(response.await.unwrap().unwrap().status(), StatusCode::OK);
    server.await.unwrap();
}

fn with_headers<B: Default>(count: usize, length: usize) -> Request<B> {
    let mut request = request();
    let value = http::HeaderValue::try_from("x".repeat(length)).unwrap();
    for _ in 0..count {
        request.headers_mut().append("group", value.clone());
    }
    request
}

#[tokio::test]
async fn requests_and_responses_may_have_the_headers_that_kube_apiserver_accepts() {
    for version in [Version::HTTP_11, Version::HTTP_2] {
        for (count, length) in [(16_000, 20), (1, 1 << 20), (50, 20_000)] {
            let request = with_headers(count, length);
            let response = send(&server::settings(), version, mirror(), request).await;
            let response = response.unwrap();
            let groups = response.headers().get_all("group");
            assert_eq!(groups.iter().count(), count, "{version:?}");
        }
    }
}

#[tokio::test]
async fn larger_requests_are_refused() {
    for version in [Version::HTTP_11, Version::HTTP_2] {
        for (count, length) in [(limits::HEADER_FIELDS + 1, 1), (3, 400_000)] {
            let request = with_headers(count, length);
            // The server may close the connection before the client has written all.
            if let Ok(response) = send(&server::settings(), version, hello(), request).await {
                assert_eq!(response.status(), 431, "{version:?} {count}");
            }
        }
    }
}

#[tokio::test]
async fn a_url_may_have_65_534_bytes() {
    for version in [Version::HTTP_11, Version::HTTP_2] {
        let request = Request::get(format!("http://server/?{}", "x".repeat(65_500)));
        let request = request.body(String::new()).unwrap();
        let response = send(&server::settings(), version, hello(), request).await;
        assert_eq!(response.unwrap().status(), StatusCode::OK);
    }
}

#[tokio::test]
async fn a_grpc_channel_receives_long_metadata() {
    let dial = || {
        let (near, far) = duplex(4096);
        tokio::spawn(server::serve(&listener::grpc_settings(), far, mirror()));
        ready(Ok::<_, std::io::Error>(near))
    };
    let channel = client::channel(Endpoint::from_static("http://server"), dial).await;
    let response = channel.unwrap().oneshot(with_headers(1, 500_000)).await;
    assert_eq!(response.unwrap().headers()["group"].len(), 500_000);
}
