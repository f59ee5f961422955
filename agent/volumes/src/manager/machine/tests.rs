//! The machine against a model of the host, with failures, crashes and reboots at every point.

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::json;

use super::*;
use crate::plugin::{Source, Target};

const PODS: [&str; 3] = ["a", "b", "c"];

fn volume(mode: &str) -> Volume {
    let definition = json!({"spec": {"accessModes": [mode]}});
    Volume {
        plugin: "test".into(),
        unique_name: "test/v".into(),
        attachable: false,
        staging_path: None,
        source: Source::Persistent(serde_json::from_value(definition).unwrap()),
    }
}

fn want(machine: &mut Machine, uid: &str) {
    let publication = Publication {
        pod_uid: uid.into(),
        namespace: "ns".into(),
        pod_name: uid.into(),
        claim: None,
        target: Target::Host(uid.into()),
        read_only: false,
        fs_group: None,
    };
    machine.want(&Arc::default(), "data", publication);
}

struct World {
    random: StdRng,
    now: Instant,
    mode: &'static str,
    machine: Machine,
    disk: Option<Record>,
    is_staged: bool,
    mounted: BTreeSet<String>,
    /// Pods that have asked for the volume and not released it.
    running: BTreeSet<&'static str>,
}

impl World {
    /// A pod comes or goes, or the agent dies; true for the last.
    fn disturb(&mut self) -> bool {
        let uid = PODS[self.random.random_range(0..PODS.len())];
        match self.random.random_range(0..24) {
            0..3 => {
                self.running.insert(uid);
                want(&mut self.machine, uid);
            }
            3..6 => {
                self.running.remove(uid);
                self.machine.release(uid);
            }
            6 => self.now += Duration::from_mins(1),
            7 => self.machine.wake(self.random.random()),
            8 => {
                let missing = PluginError::Waiting("no driver".into());
                let is_ready = self.random.random_bool(0.8);
                (self.machine).set_ready(is_ready.then_some(()).ok_or(missing));
            }
            9 => {
                self.restart();
                return true;
            }
            _ => {}
        }
        false
    }

    fn restart(&mut self) {
        let is_reboot = self.random.random_bool(0.3);
        if is_reboot {
            self.is_staged = false;
            self.mounted.clear();
        }
        self.machine = match self.disk.clone() {
            Some(record) => Machine::resume(record, |_| !is_reboot),
            None => Machine::new(volume(self.mode)),
        };
        // The file keeps its old boot ID, so a later restart reads the same.
        self.disk = self.machine.record();
    }

    fn take_effect(&mut self, step: &Step) {
        let uid = step.publication.clone().map(|it| it.pod_uid);
        let uid = uid.unwrap_or_default();
        match step.operation {
            Operation::Stage => self.is_staged = true,
            Operation::Publish => {
                assert!(self.is_staged, "published without staging");
                self.mounted.insert(uid);
            }
            Operation::Republish => assert!(self.mounted.contains(&uid)),
            Operation::Unpublish if step.is_dirty => drop(self.mounted.remove(&uid)),
            Operation::Unstage if step.is_dirty => {
                assert!(self.mounted.is_empty(), "unstaged below a pod");
                self.is_staged = false;
            }
            Operation::Unpublish | Operation::Unstage => {}
        }
    }

    /// One operation, in the order of the volume's task; false if none is due.
    fn step(&mut self, has_faults: bool) -> bool {
        let Next::Step(step) = self.machine.next(self.now) else {
            return false;
        };
        if let (Operation::Unpublish, Some(publication)) = (step.operation, &step.publication) {
            assert!(!self.running.contains(&*publication.pod_uid));
        }
        let dies = |world: &mut Self| {
            world.check();
            has_faults && world.disturb()
        };
        if dies(self) {
            return true;
        }
        self.disk = self.machine.record();
        if dies(self) {
            return true;
        }
        let success = Success {
            is_mount_point: true,
            republish_after: has_faults.then_some(Duration::from_secs(1)),
        };
        let (has_effect, outcome) = match self.random.random_range(0..8) {
            0 if has_faults => (false, Err(PluginError::Failed(String::new()))),
            1 if has_faults => (false, Err(PluginError::Waiting(String::new()))),
            fault @ (2 | 3) if has_faults => {
                (fault == 2, Err(PluginError::Uncertain(String::new())))
            }
            _ => (true, Ok(success)),
        };
        if has_effect {
            self.take_effect(&step);
        }
        if dies(self) {
            return true;
        }
        self.machine.finish(self.now, &step, outcome);
        if step.operation != Operation::Stage {
            self.disk = self.machine.record();
        }
        true
    }

    fn check(&self) {
        let record = self.disk.as_ref();
        assert!(!self.is_staged || record.is_some_and(|it| it.staged.is_dirty()));
        for uid in &self.mounted {
            let mut uses = record.iter().flat_map(|it| &it.uses);
            assert!(uses.any(|it| it.publication.pod_uid == *uid && it.progress.is_dirty()));
            assert!(self.machine.use_of(uid).is_some(), "released while mounted");
        }
        let mut published = self.machine.published();
        assert!(published.all(|it| self.mounted.contains(&it.pod_uid)));
        assert!(self.mode != "ReadWriteOncePod" || self.mounted.len() <= 1);
        // Two holders would wait for each other.
        let holders = self.machine.uses().filter(|it| it.progress.is_dirty());
        assert!(self.mode != "ReadWriteOncePod" || holders.count() <= 1);
    }

    /// Every worker repeats its wish, and the faults end.
    fn settle(&mut self) {
        self.machine.set_ready(Ok(()));
        for uid in PODS {
            if self.running.contains(uid) {
                want(&mut self.machine, uid);
            } else {
                self.machine.release(uid);
            }
        }
        self.now += BACKOFF.max;
        assert!((0..20).any(|_| !self.step(false)), "it does not settle");
        self.check();
    }
}

#[test]
fn whatever_fails_the_record_covers_the_host_and_all_is_undone() {
    for seed in 0..400 {
        let mode = ["ReadWriteOnce", "ReadWriteOncePod"][usize::from(seed % 2 == 0)];
        let mut world = World {
            random: StdRng::seed_from_u64(seed),
            now: Instant::now(),
            mode,
            machine: Machine::new(volume(mode)),
            disk: None,
            is_staged: false,
            mounted: BTreeSet::new(),
            running: BTreeSet::new(),
        };
        for _ in 0..100 {
            world.disturb();
            world.step(true);
            world.check();
        }
        world.settle();
        let limit = if seed % 2 == 0 { 1 } else { PODS.len() };
        let published = world.machine.published().count();
        assert_eq!(published, world.running.len().min(limit), "seed {seed}");
        world.running.clear();
        world.settle();
        assert!(matches!(world.machine.next(world.now), Next::Finished));
        assert!(!world.is_staged && world.mounted.is_empty(), "seed {seed}");
    }
}

#[test]
fn a_failure_backs_off_and_a_wait_ends_with_any_notification() {
    let (mut machine, mut now) = (Machine::new(volume("ReadWriteOnce")), Instant::now());
    want(&mut machine, "a");
    let fail = |machine: &mut Machine, now, error| {
        let Next::Step(step) = machine.next(now) else {
            panic!("nothing is due");
        };
        machine.finish(now, &step, Err(error));
        machine.wake(false);
    };
    let mut delays = Vec::new();
    for _ in 0..10 {
        fail(&mut machine, now, PluginError::Failed(String::new()));
        let Next::Idle(Some(at)) = machine.next(now) else {
            panic!("no backoff");
        };
        delays.push((at - std::mem::replace(&mut now, at)).as_secs());
    }
    assert_eq!(delays, [0, 1, 2, 4, 8, 16, 32, 64, 122, 122]);
    fail(&mut machine, now, PluginError::Waiting(String::new()));
    fail(&mut machine, now, PluginError::Failed(String::new()));
    machine.wake(true);
    assert!(matches!(machine.next(now), Next::Step(_)));
}
