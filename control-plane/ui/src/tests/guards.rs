//! Which requests are served.

use super::*;
use crate::session::MAX_STREAMS;

const ROUTES: [&str; 10] = [
    "/api/verdicts",
    "/api/problems",
    "/api/cluster",
    "/api/live",
    "/api/logs?namespace=default&pod=web&container=app",
    "/api/why?kind=Node&name=n1",
    "/api/journey?kind=Pod&namespace=default&name=web",
    "/api/annotations?kind=Node&name=n1",
    "/api/usage",
    "/api/flows",
];

#[tokio::test]
async fn every_route_needs_a_session() {
    let fake = Fake::default();
    let page = Page::open(&fake).await;
    let token = page.tokens.lock()[0].clone();
    for route in ROUTES {
        for bearer in ["", "wrong", &token, &page.credential[1..]] {
            let (status, _) = page.get_as(bearer, route).await;
            assert_eq!(status, StatusCode::UNAUTHORIZED, "{route}");
        }
    }
    assert_eq!(fake.requests(), Vec::<String>::new());
}

#[tokio::test]
async fn a_used_token_has_one_new_token_printed() {
    let page = Page::open(&Fake::default()).await;
    for other in ["", "wrong", &page.credential] {
        let (status, _) = page.get_as(other, "/api/session").await;
        assert_eq!(status, StatusCode::UNAUTHORIZED);
    }
    assert_eq!(page.tokens.lock().len(), 1);

    let used = page.tokens.lock()[0].clone();
    for _ in 0..2 {
        let (status, body) = page.get_as(&used, "/api/session").await;
        assert_eq!(status, StatusCode::UNAUTHORIZED);
        let message = body["message"].as_str().unwrap();
        assert!(message.contains("already been used"), "{message}");
    }
    let tokens = page.tokens.lock().clone();
    assert_eq!(tokens.len(), 2);

    let (_, body) = page.get_as(&tokens[1], "/api/session").await;
    for credential in [body["credential"].as_str().unwrap(), &page.credential] {
        let (_, cluster) = page.get_as(credential, "/api/cluster").await;
        assert_eq!(cluster["context"], "test");
    }
}

#[tokio::test]
async fn only_loopback_hosts_are_served() {
    let page = Page::open(&Fake::default()).await;
    for (host, expected) in [
        ("localhost:9000", 200),
        ("LOCALHOST", 200),
        ("[::1]:4000", 200),
        ("127.0.0.1", 200),
        ("", 421),
        ("other.example:4000", 421),
        ("localhost.example", 421),
        ("127.0.0.1.example", 421),
        ("other.example@localhost", 421),
        ("192.0.2.1:4000", 421),
    ] {
        for uri in ["/", "/api/cluster"] {
            let response = page.send(request(&page.credential, host, uri)).await;
            assert_eq!(response.status(), expected, "{host} {uri}");
        }
    }
    assert_eq!(page.send(Request::get("/")).await.status(), 421);
}

#[tokio::test]
async fn other_origins_are_refused() {
    let page = Page::open(&Fake::default()).await;
    for (origin, expected) in [
        ("http://127.0.0.1:4000", 200),
        ("http://127.0.0.1:4001", 403),
        ("https://127.0.0.1:4000", 403),
        ("http://other.example", 403),
        ("null", 403),
    ] {
        let request = page.request("/api/cluster").header(header::ORIGIN, origin);
        assert_eq!(page.send(request).await.status(), expected, "{origin}");
    }
}

#[tokio::test]
async fn only_get_is_served() {
    let page = Page::open(&Fake::default()).await;
    for method in ["POST", "PUT", "PATCH", "DELETE", "OPTIONS", "HEAD"] {
        for uri in ["/", "/api/session", "/api/live"] {
            let response = page.send(page.request(uri).method(method)).await;
            assert_eq!(response.status(), 405, "{method} {uri}");
            assert_eq!(response.headers()[header::ALLOW], "GET");
        }
    }
}

#[tokio::test]
async fn every_response_has_the_policy_and_no_cookie() {
    let page = Page::open(&Fake::default()).await;
    for uri in ["/", "/main.js", "/none", "/api/session", "/api/cluster"] {
        let response = page.send(page.request(uri)).await;
        let headers = response.headers();
        let policy = headers[header::CONTENT_SECURITY_POLICY].to_str().unwrap();
        assert!(policy.starts_with("default-src 'none';"), "{uri}");
        assert!(!policy.contains("unsafe"), "{uri}");
        assert_eq!(headers[header::CACHE_CONTROL], "no-store");
        assert!(!headers.contains_key(header::SET_COOKIE));
    }
}

#[tokio::test]
async fn it_is_not_a_proxy() {
    let fake = Fake::default();
    let page = Page::open(&fake).await;
    for (uri, expected) in [
        ("/api/v1/namespaces/default/secrets", 404),
        ("/../Cargo.toml", 404),
        (
            "/api/annotations?kind=Secret&namespace=default&name=db",
            400,
        ),
        ("/api/why?kind=ConfigMap&namespace=default&name=db", 400),
        ("/api/annotations?kind=Pod&name=web", 400),
        ("/api/annotations?kind=Node&namespace=default&name=n1", 400),
        ("/api/annotations?kind=Node&name=", 400),
        ("/api/annotations?kind=Node&name=n1%2Fproxy%2Fpods", 400),
        ("/api/annotations?kind=Pod&namespace=..&name=web", 400),
        ("/api/logs?namespace=default&pod=..&container=app", 400),
        ("/api/logs?namespace=a&pod=b&container=c&tailLines=9", 400),
        ("/api/live?kind=Secret", 400),
    ] {
        assert_eq!(page.get(uri).await.0, expected, "{uri}");
    }
    assert_eq!(fake.requests(), Vec::<String>::new());
}

#[tokio::test]
async fn a_browser_keeps_a_connection_free() {
    let page = Page::open(&Fake::default()).await;
    let mut streams = Vec::new();
    for _ in 0..MAX_STREAMS {
        streams.push(page.stream("/api/live").await);
    }
    assert_eq!(page.get("/api/live").await.0, 429);
    streams.pop();
    page.stream("/api/live").await;
}
