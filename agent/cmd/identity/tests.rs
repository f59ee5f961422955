//! The verdicts on data directories, and the places of the record. A test simulates another mount by editing the record.

use std::fs;

use pintle_util::formats::MACHINE_RECORD;
use tempfile::TempDir;

use super::*;

const SERVER: &[&str] = &[
    "control-plane/identity.json",
    "control-plane/pki/ca.pem",
    "control-plane/state.redb",
];
const JOINED: &[&str] = &["control-plane/joined.json", "control-plane/pki/ca.pem"];
const ON_ETCD: &[&str] = &["control-plane/datastore.json"];
const WORKER: &[&str] = &["agent/cluster.json"];

struct Machine {
    dir: TempDir,
    instance: Instance,
    places: Places,
}

impl Machine {
    /// A machine that has run with these files in the cluster `ours`.
    fn new(files: &[&str]) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let instance = Instance {
            data_dir: dir.path().join("data"),
            run_dir: dir.path().join("run"),
        };
        let places = Places::of(&instance).unwrap();
        let machine = Self {
            dir,
            instance,
            places,
        };
        machine.proceeds();
        machine.fill(files, "ours");
        machine.proceeds();
        assert_eq!(
            check_running(&machine.instance).unwrap().health(),
            Health::Degraded
        );
        record_start(&machine.instance);
        assert_eq!(check_running(&machine.instance), None);
        machine
    }

    fn fill(&self, files: &[&str], cluster: &str) {
        for file in files {
            let path = self.places.data_dir.join(file);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, format!(r#"{{"clusterId":"{cluster}"}}"#)).unwrap();
        }
    }

    fn delete(&self) {
        fs::remove_dir_all(&self.places.data_dir).unwrap();
    }

    fn edit(&self, change: impl FnOnce(&mut Record)) {
        let (mut record, _) = self.places.load().unwrap().unwrap();
        change(&mut record);
        self.places.save(&record).unwrap();
    }

    #[track_caller]
    fn proceeds(&self) {
        assert_eq!(judge(&self.places, false).unwrap(), Verdict::Proceed);
    }

    #[track_caller]
    fn waits(&self, cause: &str) {
        let check = check(&self.instance).expect("a failed check");
        assert!(check.detail.contains(cause), "{check:?}");
    }
}

#[test]
fn every_role_waits_for_its_disk_and_accepts_its_state_on_another() {
    for files in [SERVER, JOINED, ON_ETCD, WORKER] {
        let machine = Machine::new(files);
        machine.edit(|it| it.file_system.id.push('x'));
        machine.proceeds();
        machine.delete();
        machine.waits("file system that was mounted on");
        refuse_if_missing(&machine.instance).unwrap_err();
        let role = recorded_role(&machine.instance).unwrap();
        assert_eq!(role == Role::Agent, files == WORKER);
        forget(&machine.instance).unwrap();
        machine.proceeds();
        assert!(erase::entries(machine.dir.path()).unwrap().is_empty());
    }
}

#[test]
fn only_a_start_by_hand_replaces_a_deleted_directory() {
    let machine = Machine::new(SERVER);
    machine.delete();
    for files in [&[][..], &["pintle.log", "addons/web.yaml"]] {
        machine.fill(files, "");
        assert_eq!(judge(&machine.places, true).unwrap(), Verdict::StartOver);
        assert!(matches!(
            judge(&machine.places, false),
            Ok(Verdict::Wait(_))
        ));
    }
    // The state was on a tmpfs.
    machine.edit(|it| it.file_system.boot_id = Some("earlier".to_owned()));
    assert_eq!(judge(&machine.places, false).unwrap(), Verdict::StartOver);
}

#[test]
fn a_missing_part_is_not_created_again() {
    for file in SERVER {
        let machine = Machine::new(SERVER);
        fs::remove_file(machine.places.data_dir.join(file)).unwrap();
        machine.waits("control-plane/ is missing or incomplete");
    }
    let machine = Machine::new(SERVER);
    machine.edit(|it| it.has_agent_disk = true);
    machine.waits("agent/ is not mounted");
}

#[test]
fn another_clusters_state_needs_a_command() {
    let machine = Machine::new(SERVER);
    machine.fill(SERVER, "theirs");
    last_start::write(
        &machine.places.data_dir,
        "theirs".to_owned(),
        clock::latest(),
    )
    .unwrap();
    machine.waits("another server (cluster theirs)");
    assert_eq!(
        check_running(&machine.instance).unwrap().health(),
        Health::Failed
    );
    record(&machine.instance);
    machine.proceeds();
}

#[test]
fn state_that_an_older_release_created_counts_only_on_the_recorded_file_system() {
    let machine = Machine::new(SERVER);
    machine.delete();
    machine.fill(WORKER, "later");
    machine.proceeds();
    machine.edit(|it| it.file_system.root.push("bound"));
    machine.waits("another agent (cluster later)");
}

#[test]
fn a_dangling_link_is_a_missing_disk() {
    let machine = Machine::new(WORKER);
    let disk = machine.dir.path().join("disk");
    fs::rename(&machine.places.data_dir, &disk).unwrap();
    std::os::unix::fs::symlink(&disk, &machine.places.data_dir).unwrap();
    assert!(save(&machine.places).unwrap().is_some());
    machine.proceeds();
    fs::remove_dir_all(disk).unwrap();
    machine.waits("file system that was mounted on");
}

#[test]
fn a_corrupt_record_stops_a_start_but_not_a_reset() {
    let machine = Machine::new(WORKER);
    fs::write(machine.places.load().unwrap().unwrap().1, "{").unwrap();
    machine.waits("failed to read");
    forget(&machine.instance).unwrap();
    machine.proceeds();
}

#[test]
fn the_default_instance_keeps_its_only_record_in_etc() {
    let Machine {
        dir, mut places, ..
    } = Machine::new(WORKER);
    let (_, beside) = places.load().unwrap().unwrap();
    assert_eq!(beside.parent(), Some(dir.path()));
    (places.etc, places.is_default, places.temporary) = (dir.path().join("etc"), true, None);
    save(&places).unwrap();
    assert!(places.load().unwrap().unwrap().1.starts_with(&places.etc));
    assert!(!beside.exists());
    places.data_dir.set_file_name("other");
    assert_eq!(places.load().unwrap(), None);
}

#[test]
fn samples_of_the_machine_record() {
    pintle_samples::of(MACHINE_RECORD, "json").open(|json| MACHINE_RECORD.decode::<Record>(json));
}

#[test]
fn a_running_node_notices_other_state_of_its_own_cluster() {
    let machine = Machine::new(WORKER);
    let data_dir = &machine.places.data_dir;
    let started = DirectoryId::of(data_dir);
    assert_eq!(started.check(data_dir), None);
    fs::rename(data_dir, machine.dir.path().join("hidden")).unwrap();
    machine.fill(WORKER, "ours");
    assert_eq!(started.check(data_dir).unwrap().health(), Health::Failed);
}
