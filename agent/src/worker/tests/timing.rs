//! When the worker probes and signals containers.

use super::*;

fn with_container(mut container: serde_json::Value) -> Arc<Pod> {
    container["name"] = "web".into();
    container["image"] = "nginx:1.27".into();
    let mut pod = Pod::clone(&pod("u1"));
    pod.spec.as_mut().unwrap().containers = vec![serde_json::from_value(container).unwrap()];
    Arc::new(pod)
}

/// The calls with this prefix, once both clocks have advanced.
async fn calls_after(bench: &Bench, seconds: u64, prefix: &str) -> Vec<String> {
    tokio::time::sleep(Duration::from_millis(1)).await;
    bench
        .handles
        .cluster
        .clock
        .advance(Duration::from_secs(seconds));
    tokio::time::sleep(Duration::from_secs(seconds)).await;
    let mut calls = bench.world.calls();
    calls.retain(|call| call.starts_with(prefix));
    calls
}

#[tokio::test(start_paused = true)]
async fn a_container_has_two_seconds_after_its_stop_signal() {
    let bench = Bench::new();
    let (inbox, _task) = bench.start(&with_container(json!({})), &bench.shutdown);
    bench.status(is_ready).await;
    inbox.send(Message::Gone).unwrap();
    assert_eq!(calls_after(&bench, 1, "stop").await, ["stop 3 within 2s"]);
}

#[tokio::test(start_paused = true)]
async fn a_hook_continues_within_a_shortened_grace_period() {
    for (grace, expected) in [(20, "stop 3 within 14s"), (4, "stop 3 within 2s")] {
        let bench = Bench::new();
        let pod = with_container(json!({"lifecycle": {"preStop": {"sleep": {"seconds": 10}}}}));
        let (inbox, _task) = bench.start(&pod, &bench.shutdown);
        bench.status(is_ready).await;
        inbox.send(Message::Spec(deleted(&pod))).unwrap();
        assert!(calls_after(&bench, 5, "stop").await.is_empty());
        let mut sooner = Pod::clone(&deleted(&pod));
        sooner.metadata.deletion_grace_period_seconds = Some(grace);
        inbox.send(Message::Spec(Arc::new(sooner))).unwrap();
        assert!(calls_after(&bench, 3, "stop").await.is_empty());
        assert_eq!(calls_after(&bench, 3, "stop").await, [expected]);
    }
}

#[tokio::test(start_paused = true)]
async fn an_adopted_container_is_probed_within_its_period_and_not_at_once() {
    const PERIOD: u64 = 1_000_000;
    let probe = json!({"exec": {"command": ["check"]}, "periodSeconds": PERIOD});
    let pod = with_container(json!({"readinessProbe": probe}));
    let (bench, agent) = (Bench::new(), CancellationToken::new());
    let (_inbox, mut task) = bench.start(&pod, &agent);
    bench.status(is_ready).await;
    agent.cancel();
    task.join_next().await.unwrap().unwrap();
    let _worker = bench.start(&pod, &bench.shutdown);
    assert_eq!(calls_after(&bench, 0, "exec").await.len(), 1);
    assert_eq!(calls_after(&bench, PERIOD, "exec").await.len(), 2);
}
