//! A finished pod has no worker, and still follows its object.

use pintle_proto::node::{Change, Delta, Resource};
use tokio::time::sleep;

use super::vanished::manage;
use super::*;

/// Stores the pod `ns/p`, or deletes it, and waits until the node is at rest.
async fn store(bench: &Bench, pod: Option<&Pod>) {
    let object = pod.map(|pod| pod.to_json().unwrap());
    bench.handles.cluster.state.apply(&Delta {
        changes: vec![Change {
            resource: Resource::Pod.into(),
            key: "ns/p".to_owned(),
            object: object.unwrap_or_default().into(),
            ..Change::default()
        }],
        ..Delta::default()
    });
    sleep(Duration::from_secs(10)).await;
}

fn job(bench: &Bench, uid: &str) -> Pod {
    let mut pod = Pod::clone(&pod(uid));
    pod.spec.as_mut().unwrap().restart_policy = Some("Never".into());
    // It needs no admission, and so no Node.
    pod.status = Some(PodStatus {
        start_time: Some(bench.handles.cluster.clock.time()),
        ..PodStatus::default()
    });
    pod
}

/// Lets a pod fail, stores its last status, and returns that object.
async fn finish(bench: &Bench) -> Pod {
    let mut pod = job(bench, "old");
    *bench.world.fault.lock() = Some("mount");
    store(bench, Some(&pod)).await;
    assert!(has_worker(bench), "until the node sees the stored status");
    pod.status = bench.world.statuses.lock().last().cloned();
    assert_eq!(pod.phase(), "Failed");
    store(bench, Some(&pod)).await;
    assert!(!has_worker(bench));
    bench.world.calls.lock().clear();
    bench.world.statuses.lock().clear();
    pod
}

/// The bench, the manager and each worker hold the handles.
fn has_worker(bench: &Bench) -> bool {
    Arc::strong_count(&bench.handles) > 2
}

fn has_files(bench: &Bench) -> bool {
    bench.handles.dirs.pod("old").exists()
}

#[tokio::test(start_paused = true)]
async fn a_finished_pod_has_no_worker_and_is_still_deleted() {
    let bench = Bench::new();
    let check = async {
        let mut pod = finish(&bench).await;
        assert!(bench.handles.cluster.status.latest("old").is_none());

        pod.metadata.labels = Some([("a".to_owned(), "b".to_owned())].into());
        store(&bench, Some(&pod)).await;
        assert!(!has_worker(&bench));
        assert!(bench.world.calls().is_empty(), "it does not run again");
        assert!(bench.world.statuses.lock().is_empty(), "nothing is resent");
        // Logs are served from the table, and its object must not be a second copy.
        let entry = bench.handles.table.get("old").unwrap();
        let current = bench.handles.cluster.state.pod("ns/p").unwrap();
        assert!(Arc::ptr_eq(&entry.pod, &current));
        assert_eq!(entry.summary.phase, "Failed");

        bench.world.statuses.lock().extend(pod.status.clone());
        store(&bench, Some(&deleted(&pod))).await;
        assert_eq!(bench.world.calls(), ["finalize Failed"]);
        assert!(has_files(&bench) && !has_worker(&bench));
        store(&bench, None).await;
        assert!(!has_files(&bench) && !has_worker(&bench));
        assert!(bench.handles.table.get("old").is_none());
    };
    manage(&bench, Box::pin(check)).await;
}

#[tokio::test(start_paused = true)]
async fn a_final_status_that_a_restore_undoes_is_sent_again() {
    let bench = Bench::new();
    let check = async {
        let pod = finish(&bench).await;
        store(&bench, Some(&job(&bench, "old"))).await;
        assert_eq!(bench.world.statuses.lock().last(), pod.status.as_ref());
        assert!(bench.world.calls().is_empty(), "it does not run again");
    };
    manage(&bench, Box::pin(check)).await;
}

#[tokio::test(start_paused = true)]
async fn a_pod_with_the_name_of_a_finished_one_removes_it() {
    let bench = Bench::new();
    let check = async {
        finish(&bench).await;
        *bench.world.overlay_used.lock() = false;
        store(&bench, Some(&job(&bench, "new"))).await;
        assert!(!has_files(&bench));
        assert_eq!(bench.world.calls().last().unwrap(), "start web 0");
    };
    manage(&bench, Box::pin(check)).await;
}

#[tokio::test(start_paused = true)]
async fn a_deletion_at_any_moment_of_the_workers_exit_removes_the_pod() {
    // With a finalizer, the worker exits two seconds after it has seen the stored status.
    for yields in 0..4 {
        let bench = Bench::new();
        let check = async {
            let mut pod = job(&bench, "old");
            pod.metadata.finalizers = Some(vec!["example.com/hold".to_owned()]);
            *bench.world.fault.lock() = Some("mount");
            store(&bench, Some(&pod)).await;
            pod.status = bench.world.statuses.lock().last().cloned();
            let delete = async {
                sleep(Duration::from_secs(2)).await;
                for _ in 0..yields {
                    tokio::task::yield_now().await;
                }
                store(&bench, None).await;
            };
            tokio::join!(store(&bench, Some(&pod)), delete);
            assert!(!has_files(&bench) && !has_worker(&bench), "{yields}");
        };
        manage(&bench, Box::pin(check)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn an_idle_worker_exits_once_the_finalizer_is_gone() {
    let mut pod = Pod::clone(&pod("old"));
    pod.metadata.finalizers = Some(vec!["batch.kubernetes.io/job-tracking".to_owned()]);
    let mut linger = crate::worker::finished::Linger::new(&pod);
    let now = tokio::time::Instant::now();
    assert_eq!(linger.until(&pod, false), None);
    assert_eq!(linger.until(&pod, true), Some(now + Duration::from_secs(2)));
    pod.metadata.finalizers = None;
    assert_eq!(linger.until(&pod, true), Some(now));
}
