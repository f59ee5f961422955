//! The reports and record writes of a start, and that a crash needs none of those that are left out.

use pintle_kube_types::access::prelude::*;

use super::*;

/// The paused clock advances only when every task waits.
async fn idle() {
    tokio::time::sleep(Duration::from_millis(1)).await;
}

#[tokio::test(start_paused = true)]
async fn a_start_reports_the_address_before_the_container_starts_and_then_running() {
    let (bench, pod) = (Bench::new(), pod("u1"));
    let (inbox, _task) = bench.start(&pod, &bench.shutdown);
    let read = || record::read(&bench.handles.dirs.pod("u1"));
    let mut records = Vec::new();
    for (step, reports, versions) in [
        ("sandbox", 0, 1),
        ("network", 0, 1),
        ("rootfs", 1, 2),
        ("", 2, 3),
    ] {
        bench.world.hang.send_replace(step);
        idle().await;
        let statuses = bench.world.statuses.lock().clone();
        assert!(statuses.iter().all(|it| it.pod_ip.is_some()));
        let mut echo = Pod::clone(&pod);
        echo.status = statuses.last().cloned();
        echo.metadata.resource_version = Some(versions.to_string());
        if echo.status.is_some() {
            inbox.send(Message::Spec(Arc::new(echo))).unwrap();
        }
        idle().await;
        records.push(read());
        records.dedup();
        assert_eq!(
            (bench.world.statuses.lock().len(), records.len()),
            (reports, versions),
            "{step}"
        );
    }
    assert_eq!(read().0.as_ref(), Some(&*pod));
    inbox.send(Message::Spec(deleted(&pod))).unwrap();
    idle().await;
    assert!(read().0.unwrap().is_deleting());
}

#[tokio::test(start_paused = true)]
async fn a_pod_without_an_address_is_reported_after_a_second() {
    let (bench, began) = (Bench::new(), tokio::time::Instant::now());
    bench.world.hang.send_replace("network");
    let _worker = bench.start(&pod("u1"), &bench.shutdown);
    assert_eq!(bench.status(|_| true).await.phase.unwrap(), "Pending");
    assert_eq!(began.elapsed().as_secs(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_sandbox_that_the_record_lacks_is_adopted_or_removed() {
    for is_deleted in [false, true] {
        let (bench, pod) = (Bench::new(), pod("u1"));
        bench.world.hang.send_replace("network");
        let (_inbox, mut crashing) = bench.start(&pod, &bench.shutdown);
        idle().await;
        crashing.shutdown().await;
        bench.world.calls.lock().clear();
        bench.world.hang.send_replace("");
        let (pod, expected) = if is_deleted {
            (deleted(&pod), ["remove sandbox", "detach"])
        } else {
            (pod, ["attach", "start web 0"])
        };
        let _worker = bench.start(&pod, &bench.shutdown);
        idle().await;
        assert_eq!(bench.world.calls()[..2], expected);
    }
}
