//! Ephemeral containers.

use super::*;

fn debug(bench: &mut Bench, name: &str, target: Option<&str>) {
    bench.event(Event::Spec(bench.debugged(name, target)));
}

#[test]
fn it_runs_once_and_affects_neither_phase_nor_readiness() {
    let mut bench = Bench::running(json!({}));
    debug(&mut bench, "shell", None);
    assert_eq!(bench.state("shell"), "waiting:ContainerCreating");
    assert_eq!(bench.phase(), "Running");
    bench.answer_all();
    assert_eq!(bench.state("shell"), "running");
    assert!(!bench.status().ephemeral_container_statuses.unwrap()[0].ready);
    bench.exits("shell", 1);
    bench.pass(600);
    bench.answer_all();
    assert_eq!(bench.state("shell"), "terminated:Error");
    assert_eq!(bench.condition("Ready").0, "True");
}

#[test]
fn it_waits_for_neither_init_containers_nor_hooks() {
    let mut bench = Bench::running(json!({"initContainers": [{"name": "init", "image": "i"}]}));
    debug(&mut bench, "shell", Some("init"));
    bench.answer_all();
    assert_eq!(bench.state("shell"), "running");
    assert_eq!(
        bench.machine.target_run("shell"),
        Ok(Some(bench.id("init")))
    );
    assert_eq!(bench.state("web"), "waiting:PodInitializing");

    let hook = json!({"postStart": {"sleep": {"seconds": 600}}});
    let containers = json!([{"name": "web", "image": "i", "lifecycle": hook}]);
    let mut bench = Bench::running(json!({"containers": containers}));
    bench.exits("web", 1);
    debug(&mut bench, "shell", None);
    let pulled =
        |it: &Action| matches!(it, Action::PullImage { container } if container == "shell");
    let pull = bench.take(pulled).unwrap();
    bench.event(answer(&pull, bench.now).unwrap());
    assert!(
        bench
            .take(|it| matches!(it, Action::StartContainer { .. }))
            .is_some()
    );
}

#[test]
fn it_is_retried_as_soon_as_its_target_runs() {
    let mut bench = Bench::running(json!({"initContainers": [{"name": "init", "image": "i"}]}));
    debug(&mut bench, "shell", Some("web"));
    let pull = bench.take(|it| matches!(it, Action::PullImage { .. }));
    bench.event(answer(&pull.unwrap(), bench.now).unwrap());
    bench.actions.clear();
    bench.event(Event::ContainerFailed {
        container: "shell".to_owned(),
        id: bench.id("shell"),
        reason: StartFailure::Config,
        message: bench.machine.target_run("shell").unwrap_err(),
    });
    assert_eq!(bench.state("shell"), "waiting:CreateContainerConfigError");
    bench.exits("init", 0);
    bench.answer_all();
    assert_eq!(bench.state("shell"), "running");
}

#[test]
fn it_stops_with_the_pod_and_does_not_hold_up_sidecars() {
    let sidecar = json!([{"name": "side", "image": "i", "restartPolicy": "Always"}]);
    let mut bench = Bench::running(json!({"restartPolicy": "Never", "initContainers": sidecar}));
    debug(&mut bench, "shell", None);
    bench.answer_all();
    bench.exits("web", 0);
    for name in ["side", "shell"] {
        let stops = |it: &Action| matches!(it, Action::StopContainer { container, .. } if container == name);
        assert!(bench.take(stops).is_some(), "{name}");
    }
    bench.exits("side", 0);
    bench.exits("shell", 137);
    assert_eq!(bench.phase(), "Succeeded");
}
