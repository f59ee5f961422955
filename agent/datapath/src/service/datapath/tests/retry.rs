//! Recovery from errors while the cluster does not change.

use std::os::unix::fs::symlink;

use tokio_util::sync::CancellationToken;

use super::*;
use crate::service::{Channels, ServiceProxy};

#[tokio::test(start_paused = true)]
async fn a_failed_start_is_retried_without_a_change() {
    let Some(node) = TestNode::new("retry") else {
        return;
    };
    let directory = tempfile::tempdir().unwrap();
    let mut config = node.config();
    config.attach_cgroup = directory.path().join("cgroup");
    symlink(&node.cgroup, &config.attach_cgroup).unwrap();
    let data_path = DataPath::open(&config).unwrap();
    let mut proxy = ServiceProxy::of(data_path, &config, Channels::new(&config));
    std::fs::remove_file(&config.attach_cgroup).unwrap();

    let handle = proxy.handle();
    let backend = tcp_backend("127.0.0.1");
    for change in web(&[("127.0.0.1", true)], backend.port()) {
        handle.apply(change);
    }
    handle.apply(ClusterChange::Synced);
    let shutdown = CancellationToken::new();
    let operator = async {
        let mut status = handle.status();
        status.wait_for(|it| it.problem.is_some()).await.unwrap();
        // Queries must not postpone the retry.
        let poll = async |seconds| {
            for _ in 0..seconds {
                tokio::time::sleep(Duration::from_secs(1)).await;
                handle.backends(Vec::new()).await.unwrap();
            }
            status.borrow().clone()
        };
        let failed = poll(25).await;
        symlink(&node.cgroup, &config.attach_cgroup).unwrap();
        let recovered = poll(11).await;
        shutdown.cancel();
        (failed, recovered)
    };
    let ((), (failed, recovered)) = tokio::join!(Box::pin(proxy.run(shutdown.clone())), operator);
    assert!(!failed.synced);
    assert!(
        failed
            .problem
            .unwrap()
            .contains("failed to open the cgroup")
    );
    assert_eq!((recovered.synced, recovered.problem), (true, None));
    assert_eq!((recovered.frontends, recovered.backends), (1, 1));
    assert_eq!(ask(vip(80)).unwrap().0, "127.0.0.1");
}
