//! What the manager does when a worker panics.

use pintle_proto::node::{Change, Delta, Resource};
use pintle_view::PodChange;
use tokio::sync::broadcast;
use tokio::time::{Instant, sleep};

use super::*;
use crate::manager::{Inputs, Manager};

#[tokio::test(start_paused = true)]
async fn a_worker_that_panics_restarts_with_backoff() {
    let bench = Bench::new();
    bench.world.hang.send_replace("panic");
    let mut pod = Pod::clone(&pod("u1"));
    // It needs no admission, and so no Node.
    pod.status = Some(PodStatus {
        start_time: Some(bench.handles.cluster.clock.time()),
        ..PodStatus::default()
    });
    bench.handles.cluster.state.apply(&Delta {
        changes: vec![Change {
            resource: Resource::Pod.into(),
            key: "ns/p".to_owned(),
            object: pod.to_json().unwrap().into(),
            ..Change::default()
        }],
        ..Delta::default()
    });
    let ((synced, changes), (_exits, runtime)) = (mpsc::unbounded_channel(), broadcast::channel(1));
    synced.send(PodChange::Synced).unwrap();
    let mut inputs = Inputs {
        changes,
        runtime,
        broadcast: mpsc::unbounded_channel().1,
        list: Arc::new(Vec::new),
    };
    let mut manager = Manager::new(bench.handles.clone(), pintle_view::Health::default());
    let count = |call: &str| bench.world.calls().iter().filter(|it| *it == call).count();
    let check = async {
        let began = Instant::now();
        while count("attach") < 4 {
            sleep(Duration::from_millis(10)).await;
        }
        assert!(began.elapsed() >= Duration::from_millis(500 + 1_000 + 2_000));
        bench.world.hang.send_replace("");
        bench.status(is_ready).await;
        assert_eq!((count("start web 0"), count("detach")), (1, 0));
        bench.shutdown.cancel();
    };
    let run = Box::pin(manager.run(&mut inputs, bench.shutdown.clone()));
    tokio::join!(run, check);
}
