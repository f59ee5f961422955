//! Teardowns in virtual time. A pod's name decides how it behaves.

use parking_lot::Mutex;
use pintle_view::resources::CRITICAL_PRIORITY;
use tokio::time::sleep;

use super::*;

struct Fake(Instant, Mutex<Vec<String>>);

impl Host for Fake {
    fn stop<'a>(&'a self, pod: &'a Member, grace: Duration) -> BoxFuture<'a, ()> {
        self.warn(format!("stop {} within {}", pod.name, grace.as_secs()));
        Box::pin(sleep(match pod.name.as_str() {
            "stubborn" => grace,
            "unkillable" => Duration::from_hours(1),
            _ => Duration::ZERO,
        }))
    }

    fn release<'a>(&'a self, pod: &'a Member) -> BoxFuture<'a, Result<(), String>> {
        Box::pin(async move {
            match pod.name.as_str() {
                "hung" | "unkillable" => std::future::pending().await,
                "busy" => return Err("it is busy".to_owned()),
                name => sleep(Duration::from_secs(name.parse().unwrap_or(0))).await,
            }
            self.warn(format!("released {}", pod.name));
            Ok(())
        })
    }

    fn detach(&self, uids: Vec<String>) -> BoxFuture<'_, ()> {
        self.warn(format!("detach {}", uids.join(" ")));
        Box::pin(std::future::pending())
    }

    fn progress(&self, _: String) {}

    fn warn(&self, problem: String) {
        let seconds = self.0.elapsed().as_secs();
        self.1.lock().push(format!("{seconds}: {problem}"));
    }
}

async fn log(policy: ShutdownPolicy, pods: &[(&str, i32)], is_clean: bool) -> Vec<String> {
    let members = pods.iter().map(|&(name, priority)| Member {
        uid: name.to_owned(),
        name: name.to_owned(),
        priority,
        volumes: vec!["v".to_owned()],
        ..Member::default()
    });
    let members: Vec<_> = members.collect();
    let fake = Fake(Instant::now(), Mutex::default());
    assert_eq!(run(&policy, &members, &fake).await, is_clean);
    assert!(fake.0.elapsed().as_secs() <= policy.timeout().as_secs());
    fake.1.into_inner()
}

#[tokio::test(start_paused = true)]
async fn a_level_waits_for_slow_unmounts_that_make_progress() {
    let pods = [("engine", 1), ("15", 0), ("30", 0)];
    let expected = [
        "0: stop 15 within 60",
        "0: stop 30 within 60",
        "15: released 15",
        "30: released 30",
        "30: stop engine within 60",
        "30: released engine",
    ];
    assert_eq!(log(ShutdownPolicy::down(), &pods, true).await, expected);
}

#[tokio::test(start_paused = true)]
async fn a_hung_or_failed_unmount_is_reported_and_passed() {
    let pods = [("hung", 0), ("busy", 0), ("app", 0), ("engine", 1)];
    let expected = [
        "0: released app",
        "20: failed to unmount v of pod hung: timed out; continuing",
        "20: failed to unmount v of pod busy: it is busy; continuing",
        "20: detach hung busy",
        "30: stop engine within 60",
        "30: released engine",
    ];
    let lines = log(ShutdownPolicy::down(), &pods, false).await;
    assert_eq!(lines[3..], expected);
}

#[tokio::test(start_paused = true)]
async fn any_number_of_levels_leaves_time_for_the_first_and_the_last() {
    for name in ["stubborn", "unkillable"] {
        for levels in [1, 2, 5, 200] {
            let mut pods: Vec<_> = (0..levels).map(|priority| (name, priority)).collect();
            let critical = CRITICAL_PRIORITY;
            pods.extend([("engine", 1000), (name, critical), ("driver", critical + 1)]);
            let lines = log(ShutdownPolicy::default(), &pods, name == "stubborn").await;
            let grace = |pod: &str| {
                let words = format!("stop {pod} within ");
                let found = lines.iter().find_map(|it| it.split_once(&words));
                found.unwrap().1.parse::<u32>().unwrap()
            };
            assert_eq!(grace(name), 60);
            assert!(grace("engine") >= 16 && grace("driver") >= 9, "{lines:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn configured_periods_apply_in_full_to_each_pod_of_a_group() {
    let [regular, critical] = [30, 2].map(Duration::from_secs);
    let policy = ShutdownPolicy::regular_and_critical(regular, critical);
    let pods = [("stubborn", 0), ("db", 9), ("dns", CRITICAL_PRIORITY)];
    let expected = [
        "0: stop stubborn within 30",
        "0: stop db within 30",
        "0: released db",
        "30: released stubborn",
        "30: stop dns within 2",
        "30: released dns",
    ];
    assert_eq!(log(policy, &pods, true).await, expected);
}
