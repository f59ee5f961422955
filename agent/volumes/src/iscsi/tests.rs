//! A script stands in for `iscsiadm` and sysfs, so no test sends a packet. `tests/vm/systemd` runs the real ones.

use std::os::unix::fs::OpenOptionsExt as _;
use std::process::Command;

use serde_json::json;

use super::*;

const GRACE: Duration = Duration::from_millis(200);

/// A node and a target with the portals 1 and 2. Each test has its own `network`, because the locks are global.
struct Node {
    dir: tempfile::TempDir,
    network: u8,
    plugin: Iscsi,
}

impl Node {
    fn new(network: u8) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let plugin = Iscsi {
            classes: dir.path().join("class"),
            program: Some(Helper(dir.path().join("iscsiadm"))),
            ..Iscsi::new(dir.path(), ClusterState::default())
        };
        fs::create_dir_all(&plugin.owned.0).unwrap();
        fs::write(dir.path().join("script"), include_str!("iscsiadm.sh")).unwrap();
        let node = Self {
            dir,
            network,
            plugin,
        };
        node.sh("install script iscsiadm; mkdir records; echo iqn.$NET >target");
        node
    }

    /// Runs a script in which `$NET.1` is the first portal, and returns its output.
    fn sh(&self, script: &str) -> String {
        let mut shell = Command::new("sh");
        shell.env("NET", format!("127.0.{}", self.network));
        let output = shell
            .args(["-ec", script])
            .current_dir(&self.dir)
            .output()
            .unwrap();
        assert!(output.status.success(), "{script}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    async fn wait_for(&self, action: &str, portal: u8) {
        let path = self
            .dir
            .path()
            .join(format!("{action}-127.0.{}.{portal}", self.network));
        poll(Duration::from_mins(1), || path.exists().then_some(()))
            .await
            .unwrap();
    }

    /// An inline volume that counts as staged.
    fn volume(&self, number: i32, portals: &[u8]) -> (Lun, Volume) {
        let network = format!("127.0.{}", self.network);
        let portals: Vec<_> = portals.iter().map(|it| format!("{network}.{it}")).collect();
        let iscsi = json!({"targetPortal": portals[0], "portals": portals, "iqn": format!("iqn.{network}"), "lun": number});
        let source =
            Source::Inline(serde_json::from_value(json!({"name": "v", "iscsi": iscsi})).unwrap());
        let lun = Lun::of(&source).unwrap();
        let staging = self.plugin.owned.0.join(lun.key()).join("v");
        fs::create_dir_all(&staging).unwrap();
        fs::write(staging.join(BLOCK_MARKER), "").unwrap();
        let volume = Volume {
            plugin: NAME.to_owned(),
            unique_name: lun.key(),
            attachable: false,
            staging_path: Some(staging),
            source,
        };
        (lun, volume)
    }

    /// Returns the number of paths.
    async fn connect(&self, lun: &Lun, chap: &Chap) -> usize {
        let admin = self.plugin.admin().unwrap();
        self.plugin
            .connect(lun, &admin, chap, GRACE)
            .await
            .unwrap()
            .len()
    }

    async fn repair(&self, (lun, volume): &(Lun, Volume)) {
        let first = json!({"podUid": "u", "namespace": "n", "podName": "p", "target": {"host": "/"}, "readOnly": false});
        self.plugin
            .repair(lun, volume, &serde_json::from_value(first).unwrap())
            .await;
    }

    /// Returns the sessions and the plugin's files that remain.
    async fn unstage(&self, volume: &Volume) -> String {
        self.sh("rm -rf class/iscsi_session/*/device/target0");
        self.plugin.unstage(volume).await.unwrap();
        self.sh("mkdir -p class/iscsi_session; ls class/iscsi_session; find plugins -type f")
    }

    /// Gives the host both records of the first portal, with passwords, and returns their text.
    fn add_host_records(&self) -> String {
        self.sh(
            "for mode in node discoverydb; do ./iscsiadm -m $mode -p $NET.1 -o new; done
            sed -i 's/password = .*/password = of the host/' records/*; cat records/*",
        )
    }
}

fn tenant() -> Chap {
    let settings = |prefix: &str| {
        let names = ["username", "password"];
        names
            .map(|name| (format!("{prefix}.auth.{name}"), "tenant".to_owned()))
            .to_vec()
    };
    Chap {
        discovery: settings("discovery.sendtargets"),
        session: settings("node.session"),
    }
}

#[tokio::test]
async fn a_silent_portal_holds_up_no_volume_and_its_path_is_added_later() {
    let (node, chap) = (Node::new(1), tenant());
    node.sh("touch silent-discover-$NET.1");
    let [one, two] = [1, 2].map(|number| node.volume(number, &[1, 2]));
    let paths = tokio::join!(node.connect(&one.0, &chap), node.connect(&two.0, &chap));
    assert_eq!(paths, (1, 1));
    let detail = node.plugin.check().unwrap().detail;
    assert_eq!(
        detail
            .matches(".1:3260: the portal does not respond")
            .count(),
        2,
        "{detail}"
    );
    assert_eq!(node.sh("ls records"), "node-127.0.1.2\n");

    node.sh("rm silent-*");
    tokio::join!(node.repair(&one), node.repair(&two));
    assert_eq!(node.plugin.check(), None);
    assert_eq!(node.sh("ls class/iscsi_session"), "session1\nsession2\n");

    node.sh("echo FAILED >class/iscsi_session/session2/state");
    node.repair(&one).await;
    assert!(node.plugin.check().unwrap().detail.ends_with("FAILED"));
}

#[tokio::test]
async fn the_only_portal_may_be_slow() {
    let (node, chap) = (Node::new(2), Chap::default());
    node.sh("touch silent-discover-$NET.1");
    let (lun, _) = node.volume(1, &[1]);
    let respond = async {
        node.wait_for("discover", 1).await;
        tokio::time::sleep(GRACE * 3).await;
        node.sh("rm silent-*");
    };
    assert_eq!(tokio::join!(node.connect(&lun, &chap), respond).0, 1);
}

#[tokio::test]
async fn a_repair_gives_way_to_an_unmount_and_does_not_follow_it() {
    let node = Node::new(3);
    node.sh("touch silent-discover-$NET.1");
    let volume = node.volume(1, &[1, 2]);
    node.connect(&volume.0, &Chap::default()).await;
    node.sh("rm discover-*");
    let unstage = async {
        node.wait_for("discover", 1).await;
        let repair = node.plugin.repairs.lock()[&volume.0.key()].clone();
        let gave_way = pintle_progress::timeout(Duration::from_secs(20), repair.cancelled());
        let (left, gave_way) = tokio::join!(node.unstage(&volume.1), gave_way);
        assert_eq!((left.as_str(), gave_way), ("", Ok(())));
    };
    tokio::join!(node.repair(&volume), unstage);
    node.repair(&volume).await;
    assert_eq!(node.sh("ls class/iscsi_session; ls records"), "");
    assert_eq!(node.plugin.check(), None);
}

#[tokio::test]
async fn a_volume_neither_changes_the_hosts_records_nor_logs_in_with_their_password() {
    let node = Node::new(4);
    let before = node.add_host_records();
    for (chap, password) in [(Chap::default(), "<empty>"), (tenant(), "tenant")] {
        let (lun, volume) = node.volume(1, &[1]);
        node.connect(&lun, &chap).await;
        node.sh(&format!(
            "grep 'session.auth.password = {password}' login-*; grep 'scan = manual' login-*"
        ));
        assert_eq!(node.sh("cat records/*"), before);
        assert_eq!(node.unstage(&volume).await, "");
        assert_eq!(node.sh("cat records/*"), before);
    }
    node.sh("grep 'sendtargets.auth.password = tenant' discover-*");
}

#[tokio::test]
async fn the_hosts_records_are_restored_after_a_crash() {
    for action in ["discover", "login"] {
        let (node, chap) = (Node::new(5), tenant());
        let (before, (lun, volume)) = (node.add_host_records(), node.volume(1, &[1]));
        node.sh(&format!("touch silent-{action}-$NET.1"));
        tokio::select! {
            _ = node.connect(&lun, &chap) => panic!("the portal is silent"),
            () = node.wait_for(action, 1) => {}
        }
        assert_ne!(node.sh("cat records/*"), before);
        assert_eq!(node.unstage(&volume).await, "");
        assert_eq!(node.sh("cat records/*"), before);
    }
}

#[tokio::test]
async fn a_session_that_the_host_opened_after_a_reboot_stays() {
    // 0.4.0 wrote empty files.
    for (boot, left) in [("earlier", "session1\n"), ("", "")] {
        let node = Node::new(6);
        let (lun, volume) = node.volume(1, &[1]);
        node.connect(&lun, &Chap::default()).await;
        node.sh(&format!("printf '{boot}' | tee plugins/*/iscsi/*@*"));
        assert_eq!(node.unstage(&volume).await, left);
    }
}

#[tokio::test]
async fn a_session_that_the_host_opened_after_a_refused_login_stays() {
    for has_records in [false, true] {
        let (node, chap) = (Node::new(7), tenant());
        let (admin, (lun, volume)) = (node.plugin.admin().unwrap(), node.volume(1, &[1]));
        let before = has_records.then(|| node.add_host_records());
        node.sh("touch refuse");
        let error = node
            .plugin
            .connect(&lun, &admin, &chap, GRACE)
            .await
            .unwrap_err();
        assert!(error.to_string().contains("exit status: 24"), "{error}");
        assert_eq!(node.sh("cat records/* || true"), before.unwrap_or_default());

        let records = node.add_host_records();
        node.sh("rm refuse; ./iscsiadm -m node -p $NET.1 --login");
        assert_eq!(node.unstage(&volume).await, "session1\n");
        assert_eq!(node.sh("cat records/*"), records);
    }
}

#[tokio::test]
async fn a_lun_that_is_in_use_is_not_mounted_through_a_second_disk() {
    if !pintle_needs::root() {
        return;
    }
    let (node, chap) = (Node::new(8), Chap::default());
    let (admin, (lun, _)) = (node.plugin.admin().unwrap(), node.volume(1, &[1, 2]));
    // No portal is silent, so a long grace costs nothing.
    let connect = || {
        node.plugin
            .connect(&lun, &admin, &chap, Duration::from_mins(1))
    };
    connect().await.unwrap();
    let used = node.sh("truncate -s 1M image; losetup --find --show image");
    let used = used.trim();
    // A mount claims its disk in this way. The kernel defers the detachment until the file is closed.
    let _claim = fs::File::options()
        .read(true)
        .custom_flags(libc::O_EXCL)
        .open(used)
        .unwrap();
    node.sh(&format!(
        "losetup --detach {used}; cd class/iscsi_session; block=device/target0/0:0:0:1/block
        mkdir -p session1/$block/null session2/$block/$(basename {used})"
    ));
    let choose = async || {
        let paths = connect().await.unwrap();
        device(&paths, node.plugin.disks(&lun).await.unwrap(), 1).await
    };
    assert_eq!(choose().await, Ok(PathBuf::from(used)));
    node.sh("echo FAILED >class/iscsi_session/session2/state");
    let error = choose().await.unwrap_err().to_string();
    assert!(error.contains("whose path is unavailable"), "{error}");
}
