//! Probes and hooks against scripted servers on loopback.

use parking_lot::Mutex;
use pintle_macros::async_trait;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls_pki_types::PrivateKeyDer;
use serde_json::{Value, json};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpListener;
use tokio::task::JoinSet;

use pintle_kube_types::version::RELEASE;

use super::*;
use crate::pod::seams::{Cgroup, CommandResult, Sandboxes};
use crate::probe::hooks;
use crate::runtime::{
    ContainerInfo, ContainerSpec, Exit, Resources, RuntimeError, Sandbox, SandboxSpec, SandboxState,
};

const OK: &str = "HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n";
const TIMEOUT: Duration = Duration::from_secs(20);

/// Runs no command: one named `missing` errors, any other fails and prints itself.
#[derive(Default)]
struct Commands(Mutex<usize>);

#[async_trait]
impl Sandboxes for Commands {
    async fn run_sandbox(&self, _: SandboxSpec) -> Result<Sandbox, RuntimeError> {
        unreachable!()
    }
    async fn create_container(
        &self,
        _: &str,
        _: ContainerSpec,
    ) -> Result<ContainerInfo, RuntimeError> {
        unreachable!()
    }
    async fn stop_container(
        &self,
        _: &str,
        _: &str,
        _: i32,
        _: Duration,
    ) -> Result<Exit, RuntimeError> {
        unreachable!()
    }
    async fn remove_container(&self, _: &str, _: &str) -> Result<(), RuntimeError> {
        unreachable!()
    }
    async fn remove_sandbox(&self, _: &str) -> Result<(), RuntimeError> {
        unreachable!()
    }
    fn sandbox(&self, _: &str) -> Option<SandboxState> {
        None
    }

    fn cgroup(&self, _: &str, _: Option<&str>) -> Result<Cgroup, RuntimeError> {
        unreachable!()
    }
    async fn update(&self, _: &str, _: Option<&str>, _: &Resources) -> Result<(), RuntimeError> {
        unreachable!()
    }
    async fn run_in(
        &self,
        pod_uid: &str,
        _: &str,
        command: &[String],
        _: Duration,
    ) -> Result<CommandResult, RuntimeError> {
        *self.0.lock() += 1;
        let is_first = *self.0.lock() == 1;
        if is_first && command == ["slow"] {
            tokio::time::sleep(Duration::from_secs(13)).await;
        }
        if command == ["missing"] {
            let pod_uid = pod_uid.to_owned();
            return Err(RuntimeError::ShimGone { pod_uid });
        }
        Ok(CommandResult {
            code: command.iter().all(|word| word != "hang").then_some(1),
            output: command.join(" "),
        })
    }
}

fn target(commands: Arc<Commands>) -> Target {
    let env = json!([{"name": "A", "value": "1"},
        {"name": "B", "valueFrom": {"fieldRef": {"fieldPath": "metadata.name"}}}]);
    Target {
        sandboxes: commands,
        pod_uid: "u".into(),
        container_id: "c".into(),
        container: serde_json::from_value(json!({"name": "c", "env": env})).unwrap(),
        pod_ip: Some([127, 0, 0, 1].into()),
        node: None,
        freezer: pintle_volumes::freeze::Freezer::default(),
    }
}

async fn probe_within(probe: Value, timeout: Duration) -> Attempt {
    let probe = serde_json::from_value(probe).unwrap();
    check::attempt(&probe, &target(Arc::default()), timeout).await
}

async fn get(action: Value) -> Attempt {
    probe_within(json!({"httpGet": action}), TIMEOUT).await
}

async fn hook(handler: Value) -> Result<Option<String>, String> {
    let handler = serde_json::from_value(handler).unwrap();
    let result = hooks::run(&handler, &target(Arc::default())).await;
    result.map_err(|error| hooks::words(&error))
}

/// Answers each connection with the next response, the last one repeatedly, and leaves it open.
struct Server {
    port: u16,
    requests: Arc<Mutex<Vec<String>>>,
    _task: JoinSet<()>,
}

impl Server {
    async fn new(responses: &[&str]) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let responses: Vec<String> = responses
            .iter()
            .map(|response| response.replace("PORT", &port.to_string()))
            .collect();
        let requests = Arc::<Mutex<Vec<String>>>::default();
        let (mut task, seen) = (JoinSet::new(), requests.clone());
        task.spawn(async move {
            let mut open = Vec::new();
            loop {
                let (mut stream, _) = listener.accept().await.unwrap();
                let response = &responses[open.len().min(responses.len() - 1)];
                respond(&mut stream, response, &seen).await;
                open.push(stream);
            }
        });
        Self {
            port,
            requests,
            _task: task,
        }
    }

    fn requests(&self) -> Vec<String> {
        let port = self.port.to_string();
        let requests = self.requests.lock();
        let tidy = |it: &String| it.replace(&port, "PORT").trim_end().replace("\r\n", "|");
        requests.iter().map(tidy).collect()
    }
}

async fn respond(
    stream: &mut (impl AsyncRead + AsyncWrite + Unpin),
    response: &str,
    seen: &Mutex<Vec<String>>,
) {
    let mut buffer = vec![0; 8192];
    let length = stream.read(&mut buffer).await.unwrap();
    seen.lock()
        .push(String::from_utf8_lossy(&buffer[..length]).into_owned());
    stream.write_all(response.as_bytes()).await.unwrap();
}

fn redirect(location: &str) -> String {
    format!("HTTP/1.1 302 Found\r\nLocation: {location}\r\nContent-Length: 5\r\n\r\nmoved")
}

fn headers(pairs: &[(&str, &str)]) -> Value {
    let header = |(name, value): &(&str, &str)| json!({"name": name, "value": value});
    pairs.iter().map(header).collect()
}

#[tokio::test]
async fn custom_headers_replace_the_defaults() {
    let server = Server::new(&[OK]).await;
    for custom in [
        headers(&[]),
        headers(&[("accept", "a/b"), ("Accept", "c/d"), ("User-Agent", "me")]),
        headers(&[("Accept", ""), ("User-Agent", ""), ("HOST", "shop.test")]),
    ] {
        let action = json!({"port": server.port, "path": "a b?c", "httpHeaders": custom});
        assert_eq!(get(action).await, Attempt::Success);
    }
    let expected = [
        &format!("Host: 127.0.0.1:PORT|User-Agent: kube-probe/{RELEASE}|Accept: */*"),
        "Host: 127.0.0.1:PORT|User-Agent: me|Accept: a/b|Accept: c/d",
        "Host: shop.test",
    ];
    let expected = expected.map(|it| format!("GET /a%20b?c HTTP/1.1|{it}|Connection: close"));
    assert_eq!(server.requests(), expected);

    let action = json!({"port": server.port, "httpHeaders": headers(&[("X", "a\r\nY: b")])});
    let refused = get(action).await;
    assert!(matches!(&refused, Attempt::Failure(text) if text.contains("invalid header field")));
    assert_eq!(server.requests().len(), 3);
}

#[tokio::test]
async fn redirects_are_followed_on_the_same_host_only() {
    let (relative, absolute) = (redirect("next?a"), redirect("http://127.0.0.1:PORT/last"));
    let error = "HTTP/1.1 500 No\r\nContent-Length: 6\r\n\r\nsecret";
    let server = Server::new(&[&relative, &absolute, error]).await;
    let custom = headers(&[("Host", "shop.test"), ("Accept", ""), ("User-Agent", "")]);
    assert_eq!(
        get(json!({"port": server.port, "path": "/dir/first", "httpHeaders": custom})).await,
        Attempt::Failure("HTTP probe failed with statuscode: 500".into())
    );
    assert_eq!(
        server.requests()[1..],
        [
            "GET /dir/next?a HTTP/1.1|Host: shop.test|\
             Referer: http://127.0.0.1:PORT/dir/first|Connection: close",
            "GET /last HTTP/1.1|Host: 127.0.0.1:PORT|\
             Referer: http://127.0.0.1:PORT/dir/next?a|Connection: close",
        ]
    );

    let server = Server::new(&[&redirect("http://localhost:PORT/")]).await;
    let attempt = get(json!({"port": server.port})).await;
    let message = "Liveness probe warning: Probe terminated redirects, Response body: moved";
    assert_eq!(
        attempt.event(ProbeKind::Liveness),
        Some(("ProbeWarning", message.to_owned()))
    );
    assert_eq!(attempt.healthy(), Some(true));
    assert_eq!(server.requests().len(), 1);

    let server = Server::new(&[&redirect("/")]).await;
    let url = format!("http://127.0.0.1:{}/", server.port);
    assert_eq!(
        get(json!({"port": server.port})).await,
        Attempt::Failure(format!("Get \"{url}\": stopped after 10 redirects"))
    );
    assert_eq!(server.requests().len(), 10);
}

#[tokio::test]
async fn only_the_beginning_of_a_body_is_awaited() {
    let endless = |length| format!("HTTP/1.1 200 OK\r\n\r\n{}", "x".repeat(length));
    let server = Server::new(&[&endless(10 << 10)]).await;
    assert_eq!(get(json!({"port": server.port})).await, Attempt::Success);

    let broken = "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\nnonsense\r\n";
    let server = Server::new(&[broken]).await;
    let attempt = get(json!({"port": server.port})).await;
    assert!(matches!(attempt, Attempt::BrokenBody(_)), "{attempt:?}");
    assert_eq!(server.requests().len(), 3, "an error is retried");
}

#[tokio::test]
async fn silence_and_refusal_are_failures_in_the_words_of_the_kubelet() {
    if !pintle_needs::own_process() {
        return;
    }
    // One socket listens and never accepts; the other only reserves its port.
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let socket = tokio::net::TcpSocket::new_v4().unwrap();
    socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let (silent, closed) = (listener.local_addr().unwrap(), socket.local_addr().unwrap());
    let refused = format!("dial tcp {closed}: connect: connection refused");
    let expired = "context deadline exceeded";
    let cases = [
        ("tcpSocket", closed, refused.clone()),
        (
            "httpGet",
            closed,
            format!("Get \"http://{closed}/\": {refused}"),
        ),
        (
            "httpGet",
            silent,
            format!(
                "Get \"http://{silent}/\": {expired} \
                 (Client.Timeout exceeded while awaiting headers)"
            ),
        ),
        (
            "grpc",
            closed,
            format!("timeout: failed to connect service \"{closed}\" within 1s: {expired}"),
        ),
        (
            "grpc",
            silent,
            "timeout: health rpc did not complete within 1s".to_owned(),
        ),
    ];
    pintle_wait::count_only_idle_time(&[]);
    let checks = cases.map(|(kind, address, expected)| async move {
        let probe = json!({kind: {"port": address.port()}});
        let attempt = probe_within(probe, Duration::from_secs(1)).await;
        assert_eq!(attempt, Attempt::Failure(expected));
    });
    futures_util::future::join_all(checks).await;
    assert_eq!(dial::join_host_port("fd00::1", 80), "[fd00::1]:80");
    assert_eq!(
        get(json!({"port": "web"})).await,
        Attempt::Error("strconv.Atoi: parsing \"web\": invalid syntax".into())
    );
}

#[tokio::test]
async fn https_accepts_any_certificate_and_both_protocol_versions() {
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)
        .unwrap()
        .serialize_der();
    let key = PrivateKeyDer::try_from(key).unwrap();
    let key = provider.key_provider.load_private_key(key).unwrap();
    // Stands for whatever webpki cannot parse, such as X.509 v1.
    let certified = CertifiedKey::new(vec![b"no X.509 v3".to_vec().into()], key);
    let config = rustls::ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
        .with_cert_resolver(Arc::new(SingleCertAndKey::from(certified)));
    for protocol in ["http/1.1", "h2"] {
        let mut config = config.clone();
        config.alpn_protocols = vec![protocol.into()];
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let mut server = JoinSet::new();
        server.spawn(async move {
            let (stream, _) = listener.accept().await.unwrap();
            let acceptor = tokio_rustls::TlsAcceptor::from(Arc::new(config));
            let mut stream = acceptor.accept(stream).await.unwrap();
            if protocol != "h2" {
                // The body ends with the connection, and without close_notify.
                let response = "HTTP/1.0 200 OK\r\n\r\nfine";
                return respond(&mut stream, response, &Mutex::default()).await;
            }
            let service = hyper::service::service_fn(|_| async {
                Ok::<_, std::convert::Infallible>(::http::Response::new(String::new()))
            });
            let _closed =
                hyper::server::conn::http2::Builder::new(hyper_util::rt::TokioExecutor::new())
                    .serve_connection(hyper_util::rt::TokioIo::new(stream), service)
                    .await;
        });
        let attempt = get(json!({"port": port, "scheme": "HTTPS"})).await;
        assert_eq!(attempt, Attempt::Success, "{protocol}");
    }
}

#[tokio::test]
async fn a_hook_accepts_any_status_and_falls_back_to_plain_http() {
    let server = Server::new(&["HTTP/1.1 500 No\r\nContent-Length: 0\r\n\r\n"]).await;
    let (port, custom) = (server.port, headers(&[("Authorization", "secret")]));
    assert_eq!(hook(json!({"httpGet": {"port": port}})).await, Ok(None));
    let action = json!({"port": port, "scheme": "HTTPS", "httpHeaders": custom});
    assert_eq!(
        hook(json!({"httpGet": action})).await,
        Ok(Some(format!(
            "request to HTTPS lifecycle hook 127.0.0.1:{port} got HTTP response, \
             retry with HTTP succeeded"
        )))
    );
    let expected = format!(
        "GET / HTTP/1.1|Host: 127.0.0.1:PORT|User-Agent: kube-lifecycle/{RELEASE}|\
        Accept: */*|Connection: close"
    );
    let requests = server.requests();
    assert_eq!([&requests[0], &requests[2]], [&expected; 2]);
    assert_eq!(
        get(action).await,
        Attempt::Failure(format!(
            "Get \"https://127.0.0.1:{port}/\": http: server gave HTTP response to HTTPS client"
        ))
    );
    assert!(hook(json!({"tcpSocket": {"port": port}})).await.is_err());
}

#[tokio::test]
async fn a_command_that_times_out_is_reported_without_its_variables_values() {
    let probe = json!({"exec": {"command": ["hang", "$(A)"]}});
    let attempt = probe_within(probe, Duration::from_secs(1)).await;
    let message = r#"command timed out: "hang $(A)" timed out after 1s"#;
    assert_eq!(attempt, Attempt::Failure(message.to_owned()));
}

/// What a prober reports in its first 25 seconds, and when.
async fn reports(kind: ProbeKind, command: &str) -> (Vec<(u64, Report)>, usize) {
    let probe = json!({"exec": {"command": [command]}, "failureThreshold": 2});
    let probe = serde_json::from_value(probe).unwrap();
    let (commands, clock) = (Arc::<Commands>::default(), Clock::manual(0));
    let (began, mut seen) = (tokio::time::Instant::now(), Vec::new());
    let target = Arc::new(target(commands.clone()));
    let prober = run(probe, kind, target, clock.now(), clock, |report| {
        if !matches!(report, Report::Attempt { .. }) {
            seen.push((began.elapsed().as_secs(), report));
        }
    });
    let ended = tokio::time::timeout(Duration::from_secs(25), prober).await;
    assert!(ended.is_err());
    let tries = *commands.0.lock();
    (seen, tries)
}

#[tokio::test(start_paused = true)]
async fn an_early_failure_costs_nothing_and_an_error_never_counts() {
    let failed = |kind: &str| Report::Event {
        reason: "Unhealthy",
        message: format!("{kind} probe failed: 1,,$(C)"),
    };
    let verdict = Report::Verdict { healthy: false };
    let (seen, _) = reports(ProbeKind::Liveness, "$(A),$(B),$(C)").await;
    let failure = failed("Liveness");
    assert_eq!(seen, [(10, failure.clone()), (20, failure), (20, verdict)]);
    let (seen, _) = reports(ProbeKind::Readiness, "$(A),$(B),$(C)").await;
    assert_eq!(seen[0], (1, failed("Readiness")));

    let (seen, tries) = reports(ProbeKind::Startup, "missing").await;
    let errored = Report::Event {
        reason: "Unhealthy",
        message: "Startup probe errored and resulted in unknown state: lost the connection to the shim of pod u"
            .into(),
    };
    assert_eq!(seen, [0, 10, 20].map(|second| (second, errored.clone())));
    assert_eq!(tries, 9);
}

#[tokio::test(start_paused = true)]
async fn a_slow_attempt_does_not_shift_the_later_ones() {
    let (seen, _) = reports(ProbeKind::Liveness, "slow").await;
    assert_eq!(seen.last(), Some(&(20, Report::Verdict { healthy: false })));
}
