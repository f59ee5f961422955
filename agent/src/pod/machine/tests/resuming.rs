//! A new agent takes a pod up.

use super::*;
use crate::pod::PodTable;

fn observed(bench: &Bench, alive: bool, exit: Option<Termination>) -> Observed {
    Observed {
        shim_pid: alive.then_some(42),
        containers: vec![ObservedContainer {
            id: bench.id("web"),
            name: "web".into(),
            attempt: bench.machine.facts().containers[0].attempt,
            started_at: bench.now,
            exit,
        }],
    }
}

fn resume(bench: &Bench, observed: &Observed) -> Bench {
    // The facts go through the disk.
    let text = serde_json::to_string(bench.machine.facts()).unwrap();
    let facts: Facts = serde_json::from_str(&text).unwrap();
    assert_eq!(&facts, bench.machine.facts());
    let pod = bench.machine.pod().clone();
    let (machine, actions) = Machine::resume(pod, facts, observed, bench.now);
    Bench {
        machine,
        now: bench.now,
        actions,
    }
}

fn touches_containers(bench: &Bench) -> bool {
    bench.actions.iter().any(|action| {
        matches!(
            action,
            Action::StartContainer { .. }
                | Action::StopContainer { .. }
                | Action::StartSandbox { .. }
                | Action::PullImage { .. }
                | Action::RemoveContainer { .. }
        )
    })
}

#[test]
fn what_runs_is_left_alone() {
    let bench = Bench::running(json!({}));
    let mut resumed = resume(&bench, &observed(&bench, true, None));
    assert!(!touches_containers(&resumed), "{:?}", resumed.actions);
    assert_eq!(
        resumed.condition("Ready").0,
        "True",
        "never unready in between"
    );
    assert_eq!(
        resumed.status().container_statuses,
        bench.status().container_statuses
    );
    assert!(
        resumed.actions.contains(&Action::AttachNetwork),
        "its address is kept"
    );
    resumed.answer_all();
    assert!(!touches_containers(&resumed));
    assert_eq!(resumed.condition("Ready").0, "True");
}

#[test]
fn a_pod_without_a_network_lists_no_address() {
    let bench = Bench::running(json!({}));
    for is_alive in [true, false] {
        let mut resumed = resume(&bench, &observed(&bench, is_alive, None));
        resumed.answer_except(|action| *action == Action::AttachNetwork);
        resumed.event(Event::NetworkFailed {
            message: "no".into(),
        });
        assert_eq!(resumed.status().pod_ip.is_some(), is_alive);
        let condition = resumed.condition("PodReadyToStartContainers").0;
        assert_eq!(condition == "True", is_alive);
    }
}

#[test]
fn an_exit_that_nobody_saw() {
    let bench = Bench::running(json!({}));
    let ended = exit(&bench.id("web"), 3, bench.now);
    let mut resumed = resume(&bench, &observed(&bench, true, Some(ended)));
    resumed.answer_all();
    assert_eq!(resumed.restarts("web"), 1);
    let last = resumed.status().container_statuses.unwrap()[0]
        .last_state
        .clone()
        .unwrap();
    assert_eq!(last.terminated.unwrap().exit_code, 3);
}

#[test]
fn a_reboot_starts_all_again_with_the_same_address() {
    let bench = Bench::running(json!({}));
    let mut resumed = resume(&bench, &Observed::default());
    assert!(
        resumed
            .actions
            .contains(&Action::StartSandbox { replace: true })
    );
    resumed.answer_all();
    assert_eq!(resumed.state("web"), "running");
    assert_eq!(resumed.restarts("web"), 1);
}

#[test]
fn a_reboot_resets_the_back_off_and_a_restart_of_the_agent_does_not() {
    let mut bench = Bench::running(json!({}));
    for _ in 0..3 {
        bench = resume(&bench, &Observed::default());
        bench.answer_all();
        assert_eq!(bench.state("web"), "running");
    }
    let ended = exit(&bench.id("web"), 1, bench.now);
    let crashed = observed(&bench, true, Some(ended));
    for (found, state) in [
        (crashed, "waiting:CrashLoopBackOff"),
        (Observed::default(), "running"),
    ] {
        bench = resume(&bench, &found);
        bench.answer_all();
        assert_eq!(bench.state("web"), state);
    }
}

#[test]
fn the_summary_names_a_restart_that_waits_for_volumes() {
    let message = |bench: &Bench| {
        let table = PodTable::default();
        table.update("u1", &bench.machine, &bench.status(), "logs".into());
        table.summaries().remove(0).message
    };
    let mut bench = without_record(&Bench::running(json!({})), &Observed::default());
    bench.answer_except(|it| *it == Action::PrepareVolumes);
    assert_eq!(bench.phase(), "Running");
    assert_eq!(message(&bench), "web: waiting for the pod's volumes");
    bench.answer_all();
    assert_eq!(message(&bench), "");
}

#[test]
fn a_crash_between_any_two_steps_resumes() {
    // However many answers the earlier agent lived to see, the pod runs in the end, and the
    // container that was started is not started twice.
    for seen in 0..8 {
        let mut bench = Bench::new(json!({}));
        for _ in 0..seen {
            let Some(index) = bench
                .actions
                .iter()
                .position(|action| answer(action, bench.now).is_some())
            else {
                break;
            };
            let action = bench.actions.remove(index);
            let event = answer(&action, bench.now).unwrap();
            bench.event(event);
        }
        // Of the actions under way, all happened or none did.
        for happened in [false, true] {
            let creating = bench
                .actions
                .iter()
                .any(|action| matches!(action, Action::StartContainer { .. }));
            let running = bench.machine.facts().containers[0].running().is_some();
            let sandbox = bench.machine.facts().sandbox.step == Step::Ready || happened;
            let seen_by_runtime = if running || (creating && happened) {
                observed(&bench, true, None)
            } else {
                Observed {
                    shim_pid: sandbox.then_some(42),
                    containers: vec![],
                }
            };
            let mut resumed = resume(&bench, &seen_by_runtime);
            let starts = |bench: &Bench| {
                bench
                    .actions
                    .iter()
                    .filter(|action| matches!(action, Action::StartContainer { .. }))
                    .count()
            };
            let mut started = starts(&resumed);
            while let Some(index) = resumed
                .actions
                .iter()
                .position(|action| answer(action, resumed.now).is_some())
            {
                let action = resumed.actions.remove(index);
                let before = starts(&resumed);
                let event = answer(&action, resumed.now).unwrap();
                resumed.event(event);
                started += starts(&resumed).saturating_sub(before);
            }
            assert_eq!(
                resumed.state("web"),
                "running",
                "seen {seen}, happened {happened}"
            );
            assert_eq!(resumed.restarts("web"), 0);
            let expected = usize::from(seen_by_runtime.containers.is_empty());
            assert_eq!(started, expected, "seen {seen}, happened {happened}");
        }
    }
}

#[test]
fn a_deletion_under_way_goes_on() {
    let mut bench = Bench::running(json!({}));
    let pod = bench.machine.pod().clone();
    bench.event(Event::Spec(deleted(&pod, 30)));
    let mut resumed = resume(&bench, &observed(&bench, true, None));
    assert!(
        resumed
            .actions
            .iter()
            .any(|action| matches!(action, Action::StopContainer { .. }))
    );
    resumed.answer_all();
    resumed.event(Event::Gone);
    resumed.answer_all();
    assert!(resumed.machine.is_finished());
}

#[test]
fn a_run_without_a_record_is_adopted() {
    let bench = Bench::running(json!({}));
    let fresh = Machine::new(bench.machine.pod().clone(), bench.now);
    let mut lost = Bench {
        machine: fresh,
        now: bench.now,
        actions: vec![],
    };
    lost = resume(&lost, &observed(&bench, true, None));
    lost.answer_all();
    assert!(!touches_containers(&lost));
    assert_eq!(lost.state("web"), "running");
}

/// As after a loss of power: nothing runs, there is no record, and the control plane has the pod's last status.
fn without_record(bench: &Bench, observed: &Observed) -> Bench {
    let mut pod = Pod::clone(bench.machine.pod());
    pod.status = Some(bench.status());
    let blank = Bench {
        machine: Machine::new(Arc::new(pod), bench.now),
        now: bench.now,
        actions: vec![],
    };
    resume(&blank, observed)
}

#[test]
fn what_ran_before_a_loss_of_power_runs_again_only_by_policy() {
    let nothing = Observed::default();
    for (policy, code, phase) in [
        ("Never", None, "Failed"),
        ("Never", Some(3), "Failed"),
        ("Never", Some(0), "Succeeded"),
        ("OnFailure", Some(0), "Succeeded"),
    ] {
        let mut bench = Bench::running(json!({"restartPolicy": policy}));
        if let Some(code) = code {
            bench.exits("web", code);
        }
        let resumed = without_record(&bench, &nothing);
        assert!(!touches_containers(&resumed), "{:?}", resumed.actions);
        assert_eq!(resumed.phase(), phase, "{policy} {code:?}");
    }

    let mut resumed = without_record(&Bench::running(json!({})), &nothing);
    resumed.answer_all();
    assert_eq!(resumed.state("web"), "running");
    assert_eq!(resumed.restarts("web"), 1);

    // One that had not begun is no restart.
    let mut resumed = without_record(&Bench::new(json!({"restartPolicy": "Never"})), &nothing);
    resumed.answer_all();
    assert_eq!(resumed.state("web"), "running");
    assert_eq!(resumed.restarts("web"), 0);
}

#[test]
fn an_end_that_somebody_saw_is_believed() {
    for status_has_it in [true, false] {
        let mut bench = Bench::running(json!({"restartPolicy": "OnFailure"}));
        // The runtime makes an end up for a shim that died, of which a run directory on a disk still tells.
        let code = if status_has_it { 137 } else { 0 };
        let ended = exit(&bench.id("web"), code, bench.now);
        let seen_by_runtime = observed(&bench, false, Some(ended));
        if status_has_it {
            bench.exits("web", 0);
        }
        let resumed = without_record(&bench, &seen_by_runtime);
        assert!(!touches_containers(&resumed), "{:?}", resumed.actions);
        assert_eq!(resumed.phase(), "Succeeded");
    }
}
