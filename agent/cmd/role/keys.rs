//! The copies of the cluster's private keys on a server that becomes a worker. Pintle deletes its own and names the others.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use pintle_agent::session::membership::Membership;
use pintle_control_plane::backup::{Destination, Holdings};
use pintle_control_plane::handover::hand_over;
use pintle_proto::admin::{Check, Health};
use pintle_util::error::chain;
use pintle_util::sort::Order as _;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::config::{InstanceRecord, Role};
use crate::erase;

const STATE: &str = "control-plane";
/// The entries of a state that hold keys or Secrets, by their names up to the first dot.
const SECRET_PARTS: [&str; 3] = ["pki", "state", "wal"];
const ADVICE: &str = "copy those that you still need to a server, then delete them";

/// The files with keys and credentials that only a server's settings name.
pub(super) fn of_operator(settings: &InstanceRecord) -> Vec<PathBuf> {
    let mut files = Vec::from_iter(settings.secrets_key_file.clone());
    if let Some(backup) = settings.backup.clone() {
        files.extend(backup.key_file);
        files.extend(backup.volumes.and_then(|it| it.credentials_file));
        if let Destination::S3(s3) = backup.destination {
            files.push(s3.credentials_file);
        }
    }
    files.dedup();
    files
}

/// Also deletes the file that a crash may have left during its replacement.
pub(super) fn erase_kubeconfig(path: &Path) -> Result<()> {
    if let Some(name) = path.file_name() {
        erase::remove(&path.with_file_name(format!(".{}.new", name.display())))?;
    }
    erase::remove(path)
}

/// Deletes the backups that other servers have, and the states of this cluster. It can be repeated after a crash.
pub(super) async fn erase(
    data_dir: &Path,
    membership: &Membership,
    mut handed_over: Vec<String>,
) -> Result<()> {
    let cluster = &membership.cluster_id;
    // The server ran on after its handover, so it may have newer backups. Any that stay show in the status.
    let handed = hand_over(data_dir, cluster, &membership.servers, &mut handed_over).await;
    if let Err(error) = handed {
        eprintln!("warning: {}", chain(&error));
    }
    if let Err(error) = Holdings::new(data_dir, cluster, Vec::new()).delete(&handed_over) {
        eprintln!("warning: {}", chain(&error));
    }
    let mut own = states(data_dir)?;
    own.retain(|path| is_pintles(path) && cluster_of(path).is_none_or(|it| it == *cluster));
    // Only the link would go otherwise. Its target may also hold files of others.
    for link in own.iter().filter(|path| path.is_symlink() && path.is_dir()) {
        for path in entries(link)? {
            let prefix = path.file_prefix().unwrap_or_default();
            if SECRET_PARTS.iter().any(|part| prefix == *part) {
                erase::remove(&path)?;
            }
        }
    }
    erase::parts(data_dir, own)
}

fn entries(directory: &Path) -> Result<Vec<PathBuf>> {
    erase::entries(directory).with_context(|| format!("failed to read {}", directory.display()))
}

/// The state, and all that is named after it.
fn states(data_dir: &Path) -> Result<Vec<PathBuf>> {
    let mut found = entries(data_dir)?;
    found.retain(|path| erase::part(path) == Some(STATE) && path.is_dir());
    found.order();
    Ok(found)
}

/// Whether a command or the manual has given the state its name. Any other is a copy that the operator made.
fn is_pintles(state: &Path) -> bool {
    let ending = state.extension().and_then(|ending| ending.to_str());
    ending.is_none_or(|ending| ["new", "joining"].contains(&ending))
        || is_earlier(state)
        || erase::is_gone(state)
}

fn is_earlier(state: &Path) -> bool {
    let ending = state.extension().and_then(|ending| ending.to_str());
    ending.is_some_and(|ending| ending == "before" || ending.starts_with("before-"))
}

/// `None` for the running state, which is the cluster's in any case, and for an unfinished one.
fn cluster_of(state: &Path) -> Option<String> {
    state.extension()?;
    identity_of(state)
}

fn identity_of(state: &Path) -> Option<String> {
    ["identity.json", "joined.json"].iter().find_map(|file| {
        let json: Value = serde_json::from_slice(&std::fs::read(state.join(file)).ok()?).ok()?;
        json["clusterId"].as_str().map(str::to_owned)
    })
}

/// The backups, snapshots and earlier states in a worker's data directory.
fn copies(data_dir: &Path) -> Result<Vec<PathBuf>> {
    let mut found = states(data_dir)?;
    // A promotion creates the first, and a start deletes those that are gone.
    found.retain(|path| {
        !path.ends_with(STATE) && !erase::is_gone(path) && path.join("pki").exists()
    });
    found.extend(Holdings::of_any_cluster(data_dir)?);
    Ok(found)
}

fn list(paths: &[PathBuf]) -> String {
    let shown: Vec<_> = paths.iter().map(|path| path.to_string_lossy()).collect();
    shown.join(", ")
}

/// The line of `pintle status` on a worker that has a cluster's private keys, such as one that 0.6.0 has demoted.
pub(crate) fn check(settings: &InstanceRecord) -> Option<Check> {
    if settings.role != Role::Agent {
        return None;
    }
    let (detail, hint) = match copies(&settings.data_dir) {
        Ok(found) if found.is_empty() => return None,
        Ok(found) => (
            format!(
                "this worker has a server's private keys and Secrets in {}",
                list(&found)
            ),
            ADVICE,
        ),
        Err(error) => (format!("{error:#}"), "check the data directory"),
    };
    Some(Check {
        component: "node".to_owned(),
        name: "server keys".to_owned(),
        health: Health::Degraded.into(),
        detail,
        hint: hint.to_owned(),
    })
}

/// What is on a worker's disk of the time when it was a server.
#[derive(Serialize, Deserialize)]
pub(crate) struct Remains {
    copies: Vec<PathBuf>,
    key_files: Vec<PathBuf>,
    /// Those that a demotion would delete.
    earlier_states: Vec<PathBuf>,
}

impl Remains {
    pub(super) fn find(data_dir: &Path, mut key_files: Vec<PathBuf>) -> Result<Self> {
        key_files.retain(|path| path.exists());
        let copies = copies(data_dir)?;
        let cluster = identity_of(&data_dir.join(STATE));
        let mut earlier_states = states(data_dir)?;
        earlier_states.retain(|path| {
            is_earlier(path) && cluster_of(path).is_none_or(|it| Some(it) == cluster)
        });
        Ok(Self {
            copies,
            key_files,
            earlier_states,
        })
    }

    /// The lines of a server's demotion for its earlier states, which no other server gets.
    pub(crate) fn losses(&self) -> Vec<String> {
        let states = self.earlier_states.iter();
        let line = |path: &PathBuf| {
            let path = path.display();
            format!(
                "destroys {path}: no other server has this state from before a restore or recovery"
            )
        };
        states.map(line).collect()
    }

    pub(crate) fn lines(&self, node: &str) -> Vec<String> {
        let mut lines = vec![if self.copies.is_empty() {
            format!(
                "node {node} has no state, backup or upgrade snapshot of a server in its data directory"
            )
        } else {
            let copies = list(&self.copies);
            format!("warning: node {node} still has private keys and Secrets in {copies}; {ADVICE}")
        }];
        if !self.key_files.is_empty() {
            lines.push(format!(
                "these key files are yours and stay on node {node}, which no longer needs them: {}",
                list(&self.key_files)
            ));
        }
        lines
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::symlink;

    use super::*;

    fn create(path: &Path, text: &str) {
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
    }

    fn member_of(cluster: &str) -> Membership {
        Membership {
            cluster_id: cluster.to_owned(),
            ..Membership::default()
        }
    }

    #[tokio::test]
    async fn pintles_copies_are_deleted_and_all_others_are_named() {
        let dir = tempfile::tempdir().unwrap();
        let (data_dir, disk) = (dir.path().join("data"), dir.path().join("disk"));
        let own = [
            "control-plane.before-1/pki/ca.pem",
            "control-plane.new/pki/ca.pem",
            "control-plane.joining/pki/ca.pem",
            "control-plane.gone/pki/ca.pem",
            "before-upgrade.pintle.7.partial",
            ".before-late-upgrade.pintle.new",
            "backups/c1/.000001-20261201T120100Z-1a2b.pintle.zst.new",
            // These two are damaged.
            "backups/c1/000001-20261201T120100Z-1a2b.pintle.zst",
            "before-upgrade.pintle",
        ];
        let others = [
            "control-plane.bak/pki/ca.pem",
            "control-plane.before-2/pki/ca.pem",
            "backups/c2/000001-20261201T120100Z-1a2b.pintle.zst",
            "before-upgrade.pintle.mine",
        ];
        for file in own.iter().chain(&others) {
            create(&data_dir.join(file), "a private key, and then some");
        }
        let foreign = data_dir.join("control-plane.before-2/identity.json");
        create(&foreign, r#"{"clusterId":"c2"}"#);
        for file in ["pki/ca.pem", "wal/1", "state.redb", "photo"] {
            create(&disk.join(file), "");
        }
        symlink(&disk, data_dir.join(STATE)).unwrap();
        let losses = Remains::find(&data_dir, Vec::new()).unwrap().losses();
        assert_eq!(losses.len(), 1, "{losses:?}");
        assert!(losses[0].contains("control-plane.before-1:"), "{losses:?}");
        for _repeated in 0..2 {
            let membership = member_of("c1");
            Box::pin(erase(&data_dir, &membership, Vec::new()))
                .await
                .unwrap();
        }
        for (files, exists) in [(&own[..], false), (&others[..], true)] {
            for file in files {
                assert_eq!(data_dir.join(file).exists(), exists, "{file}");
            }
        }
        assert_eq!(entries(&disk).unwrap(), [disk.join("photo")]);
        let named = [
            "control-plane.bak",
            "control-plane.before-2",
            "backups/c2",
            "before-upgrade.pintle.mine",
        ];
        assert_eq!(
            copies(&data_dir).unwrap(),
            named.map(|it| data_dir.join(it))
        );
    }

    #[tokio::test]
    async fn a_snapshot_that_no_server_has_confirmed_stays_and_degrades_the_worker() {
        let dir = tempfile::tempdir().unwrap();
        let (data_dir, membership) = (dir.path(), member_of("c1"));
        let mut settings = crate::config::tests::resolve(&[]).unwrap().record;
        (settings.data_dir, settings.role) = (data_dir.to_owned(), Role::Agent);
        let sample = pintle_samples::of(pintle_util::formats::SNAPSHOT, "pintle");
        fs::write(data_dir.join("before-upgrade.pintle"), &sample.read()[0]).unwrap();
        create(&data_dir.join("control-plane/wal/1"), "");
        Box::pin(erase(data_dir, &membership, Vec::new()))
            .await
            .unwrap();
        assert!(!data_dir.join(STATE).exists());
        let found = check(&settings).unwrap();
        assert_eq!(found.health(), Health::Degraded);
        assert!(found.detail.ends_with("before-upgrade.pintle"), "{found:?}");

        let held = Holdings::new(data_dir, "c1", Vec::new()).list(&[]).unwrap();
        let confirmed = held.into_iter().map(|it| it.id).collect();
        Box::pin(erase(data_dir, &membership, confirmed))
            .await
            .unwrap();
        assert_eq!(check(&settings), None);
    }
}
