//! Pods that leave the node's state: by a forced deletion, or by a restore that nobody meant as one.

use pintle_proto::node::{Change, Delta, Resource};
use tokio::sync::broadcast;
use tokio::time::sleep;

use super::*;
use crate::manager::{Inputs, Manager};

/// A batch in which the pod `ns/p` has this UID, or does not exist.
fn batch(bench: &Bench, uid: Option<&str>, snapshot: bool, revision: u64) -> Delta {
    let object = uid.map(|uid| {
        let mut pod = Pod::clone(&pod(uid));
        pod.spec.as_mut().unwrap().containers[0].lifecycle = None;
        // It needs no admission, and so no Node.
        pod.status = Some(PodStatus {
            start_time: Some(bench.handles.cluster.clock.time()),
            ..PodStatus::default()
        });
        pod.to_json().unwrap()
    });
    let change = (object.is_some() || !snapshot).then(|| Change {
        resource: Resource::Pod.into(),
        key: "ns/p".to_owned(),
        object: object.unwrap_or_default().into(),
        ..Change::default()
    });
    Delta {
        revision,
        snapshot,
        changes: change.into_iter().collect(),
        ..Delta::default()
    }
}

/// Runs a new manager, as an agent does, until `check` ends.
pub(super) async fn manage<T>(bench: &Bench, check: impl Future<Output = T>) -> T {
    let ((_exits, runtime), world) = (broadcast::channel(1), bench.world.clone());
    let mut inputs = Inputs {
        changes: bench.handles.cluster.state.subscribe_pods(),
        runtime,
        broadcast: mpsc::unbounded_channel().1,
        list: Arc::new(move || world.sandboxes.lock().values().cloned().collect()),
    };
    let mut manager = Manager::new(bench.handles.clone(), pintle_view::Health::default());
    let agent = CancellationToken::new();
    let check = async {
        let _ends_the_manager = agent.drop_guard_ref();
        check.await
    };
    tokio::join!(Box::pin(manager.run(&mut inputs, agent.clone())), check).1
}

/// Takes a running pod away by such a batch, with or without a running agent. Returns its stop, and whether a successor
/// started before it had ended.
async fn take_away(
    successor: Option<&str>,
    (snapshot, revision): (bool, u64),
    is_restart: bool,
) -> (String, bool) {
    let bench = Bench::new();
    let state = &bench.handles.cluster.state;
    let calls = |prefix: &str| {
        let mut calls = bench.world.calls();
        calls.retain(|it| it.starts_with(prefix));
        calls
    };
    let before = async {
        state.apply(&batch(&bench, Some("old"), true, 1));
        bench.status(is_ready).await;
        *bench.world.overlay_used.lock() = false;
        bench.world.hang.send_replace("stop");
    };
    let remove = || state.apply(&batch(&bench, successor, snapshot, revision));
    let after = async {
        sleep(Duration::from_secs(20)).await;
        let (stops, overlaps) = (calls("stop "), calls("run sandbox").len() > 1);
        bench.world.hang.send_replace("");
        while successor.is_some() && calls("start web").len() < 2 {
            sleep(Duration::from_millis(10)).await;
        }
        (stops.join(", "), overlaps)
    };
    if is_restart {
        manage(&bench, before).await;
        remove();
        return manage(&bench, after).await;
    }
    let both = async {
        before.await;
        remove();
        after.await
    };
    manage(&bench, both).await
}

#[tokio::test(start_paused = true)]
async fn a_pod_that_a_restore_lacks_keeps_its_grace_period_and_its_successor_waits() {
    for is_restart in [false, true] {
        for successor in [None, Some("restored")] {
            let (stop, overlaps) = Box::pin(take_away(successor, (true, 9), is_restart)).await;
            assert_eq!(
                (&*stop, overlaps),
                ("stop 3 within 30s", false),
                "{is_restart}"
            );
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_forced_deletion_and_a_duplicate_node_stop_a_pod_at_once() {
    for (batch, is_restart) in [((false, 2), false), ((true, 0), false), ((true, 0), true)] {
        let (stop, _) = Box::pin(take_away(None, batch, is_restart)).await;
        assert_eq!(stop, "stop 3 within 2s", "{batch:?} {is_restart}");
    }
}
