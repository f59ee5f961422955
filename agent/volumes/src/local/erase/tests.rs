//! Links and mounts at each level of the volumes' directory.

use std::os::unix::fs::symlink;

use rustix::mount::mount_bind;

use super::*;
use crate::mounted::in_mount_namespace;

struct Host {
    store: Store,
    /// Outside the data directory. It has files that are not Pintle's.
    disk: PathBuf,
}

impl Host {
    fn new(dir: &Path) -> Self {
        let (data_dir, disk) = (dir.join("pintle"), resolved(dir).join("disk"));
        fs::create_dir_all(data_dir.join("agent")).unwrap();
        fs::create_dir_all(disk.join("postgres/data")).unwrap();
        fs::write(disk.join("postgres/data/rows"), "foreign").unwrap();
        let store = Store::new(&data_dir);
        Self { store, disk }
    }

    /// A volume in which a pod has made a link to the foreign files.
    fn volume(&self) -> PathBuf {
        self.store.prepare("db", "shop/db", 1, true).unwrap();
        let data = self.store.data("db");
        fs::write(data.join("rows"), "own").unwrap();
        symlink(self.disk.join("postgres"), data.join("link")).unwrap();
        resolved(&data)
    }

    /// Returns what stays, which must be what was announced.
    fn erase(&self) -> Vec<String> {
        let announced = self.store.remnants().unwrap();
        self.store.erase_outside().unwrap();
        assert!(self.disk.join("postgres/data/rows").exists());
        let place = |line: &String| line.split(',').next().unwrap().to_owned();
        for line in &announced {
            assert!(Path::new(&place(line)).exists(), "{line}");
        }
        announced.iter().map(place).collect()
    }

    fn foreign(&self) -> [String; 1] {
        [self.disk.join("postgres").display().to_string()]
    }
}

fn only_volumes_go_from_a_shared_disk(host: &Host) {
    host.volume();
    let snapshot = "snapshot-0b1c2d3e-0000-4000-8000-0123456789ab";
    host.store.fill(snapshot, |_| Ok(())).unwrap();
    fs::create_dir(host.disk.join(reserve::ON_OWN_DISK)).unwrap();
    let entries = host.store.list().unwrap().into_iter();
    let kept = entries.filter(|it| host.store.kept_data(it).is_some());
    assert_eq!(kept.map(|it| it.name).collect::<Vec<_>>(), ["postgres"]);
    let stays = host.erase();
    assert!(stays.len() == 1 && stays[0].ends_with("/postgres"));
    assert_eq!(contents(&host.disk).unwrap().len(), 1);
}

#[test]
fn a_linked_directory_loses_only_its_volumes() {
    let dir = tempfile::tempdir().unwrap();
    let host = Host::new(dir.path());
    symlink(&host.disk, host.store.root()).unwrap();
    only_volumes_go_from_a_shared_disk(&host);
}

#[test]
fn a_mounted_directory_loses_only_its_volumes() {
    in_mount_namespace(|dir| {
        let host = Host::new(dir);
        fs::create_dir(host.store.root()).unwrap();
        mount_bind(&host.disk, host.store.root()).unwrap();
        only_volumes_go_from_a_shared_disk(&host);
    });
}

#[test]
fn a_linked_volume_loses_only_its_parts() {
    let dir = tempfile::tempdir().unwrap();
    let host = Host::new(dir.path());
    fs::create_dir(host.store.root()).unwrap();
    symlink(&host.disk, host.store.root().join("db")).unwrap();
    host.volume();
    assert_eq!(host.erase(), host.foreign());
    assert_eq!(contents(&host.disk).unwrap().len(), 1);
}

#[test]
fn data_that_is_a_link_or_a_mount_is_named_and_stays() {
    in_mount_namespace(|dir| {
        let host = Host::new(dir);
        let (data, foreign) = (host.volume(), host.disk.join("postgres"));
        assert_eq!(host.erase(), [""; 0]);
        fs::remove_dir_all(&data).unwrap();
        symlink(&foreign, &data).unwrap();
        assert_eq!(host.erase(), host.foreign());
        fs::remove_file(&data).unwrap();
        fs::create_dir(&data).unwrap();
        mount_bind(&foreign, &data).unwrap();
        assert_eq!(host.erase(), [data.display().to_string()]);
    });
}

#[test]
fn volumes_that_cannot_be_reached_are_named() {
    in_mount_namespace(|dir| {
        let host = Host::new(dir);
        let says = |expected: &str| {
            let lines = host.store.remnants().unwrap();
            assert!(lines.iter().any(|it| it.contains(expected)), "{lines:?}");
        };
        symlink(dir.join("unmounted"), host.store.root()).unwrap();
        says("unmounted, which is not mounted");
        fs::remove_file(host.store.root()).unwrap();
        host.volume();
        fs::write(host.store.disk_note(), "").unwrap();
        says("volumes, which is not mounted");
        mount_bind(&host.disk, host.store.root()).unwrap();
        says("the data of volume db that the mount on");
    });
}
