//! The programs' log. The committed object has none, so `cargo xtask test --full` builds one that has.

use std::os::unix::net::UnixStream;

use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio_util::sync::CancellationToken;

use super::*;
use crate::service::{Channels, ServiceProxy};

#[tokio::test]
#[ignore = "full: needs the BPF toolchain"]
async fn a_line_from_a_program_arrives_in_the_agents_log() {
    let path = std::env::var_os("PINTLE_BPF_LOG_OBJECT");
    let path = path.expect("PINTLE_BPF_LOG_OBJECT, from `cargo xtask test --full`");
    let object = std::fs::read(path).unwrap();
    let Some(node) = TestNode::new("log") else {
        return;
    };
    let (writer, reader) = UnixStream::pair().unwrap();
    reader.set_nonblocking(true).unwrap();
    let mut lines = BufReader::new(tokio::net::UnixStream::from_std(reader).unwrap()).lines();
    let subscriber = tracing_subscriber::fmt()
        .with_env_filter("pintle_bpf=debug")
        .with_ansi(false)
        .without_time()
        .with_writer(Arc::new(writer));
    let _subscribed = tracing::subscriber::set_default(subscriber.finish());

    let data_path = DataPath::open_with(
        &node.config(),
        hook::has_tcx(),
        &object,
        &verify::CLASSIFIERS,
    )
    .unwrap();
    let mut proxy = ServiceProxy::of(data_path, &node.config(), Channels::new(&node.config()));
    let handle = proxy.handle();
    let backend = tcp_backend("127.0.0.1");
    for change in web(&[("127.0.0.1", true)], backend.port()) {
        handle.apply(change);
    }
    handle.apply(ClusterChange::Synced);
    let shutdown = CancellationToken::new();
    let client = async {
        let mut status = handle.status();
        status.wait_for(|status| status.synced).await.unwrap();
        assert_eq!(ask(vip(80)).unwrap().0, "127.0.0.1");
        let line = tokio::time::timeout(Duration::from_secs(10), lines.next_line()).await;
        shutdown.cancel();
        line.unwrap().unwrap().unwrap()
    };
    let ((), line) = tokio::join!(Box::pin(proxy.run(shutdown.clone())), client);
    assert_eq!(line, "DEBUG pintle_bpf: 10.96.77.1 becomes 127.0.0.1");
}
