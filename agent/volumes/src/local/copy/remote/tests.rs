//! Both sides of a remote mirror, on real directories and a socket pair.

use std::cell::Cell;
use std::fs::{self, File};
use std::io::Read;
use std::os::unix::fs::{FileExt, MetadataExt, symlink};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::Arc;

use rand::SeedableRng;
use rand::rngs::StdRng;
use rustix::fs::{IFlags, ioctl_getflags, ioctl_setflags};
use tokio_util::sync::CancellationToken;

use super::wire::{BLOCK, Inode, Operation, Request};
use super::*;
use crate::local::copy::tests::{change_at_random, describe, with_every_kind_of_file};
use crate::local::copy::{CopyError, flags};

/// Runs a receiver for `root/to`, whose connection breaks after `limit` bytes.
fn connect(
    root: &Path,
    limit: u64,
    keep_free: u64,
    peer: impl FnOnce(Link),
) -> Result<(), CopyError> {
    let link = |it: UnixStream, limit| {
        Link::new(Box::new(it.try_clone().unwrap().take(limit)), Box::new(it))
    };
    let ((near, far), to) = (UnixStream::pair().unwrap(), root.join("to"));
    fs::create_dir_all(&to).unwrap();
    std::thread::scope(|scope| {
        let keep_free = Arc::new(move |_| [keep_free, 0]);
        let receiver =
            scope.spawn(|| receive(&to, link(far, limit), keep_free, CancellationToken::new()));
        peer(link(near, u64::MAX));
        receiver.join().unwrap()
    })
}

/// Mirrors `root/from` with a change after the live pass. Returns the bytes of data that were sent.
fn mirror(root: &Path, limit: u64, change: impl FnOnce()) -> Result<u64, CopyError> {
    let (sent, mut result) = (Cell::new(0), Ok(()));
    let count = |bytes| sent.set(sent.get() + bytes);
    let received = connect(root, limit, 0, |link| {
        let mut sender =
            Sender::new(&root.join("from"), link, CancellationToken::new(), &count).unwrap();
        result = sender
            .live_pass()
            .map(|()| change())
            .and_then(|()| sender.finish());
    });
    received.and(result).map(|()| sent.get())
}

fn with_blocks(count: usize) -> (tempfile::TempDir, File) {
    let root = tempfile::tempdir().unwrap();
    fs::create_dir(root.path().join("from")).unwrap();
    let file = File::create(root.path().join("from/file")).unwrap();
    file.write_all_at(&vec![7; count * BLOCK], 0).unwrap();
    (root, file)
}

fn is_copied(root: &Path) -> bool {
    fs::read(root.join("from/file")).unwrap() == fs::read(root.join("to/file")).unwrap()
}

#[test]
fn every_kind_of_file_arrives() {
    with_every_kind_of_file(|root, change| {
        let refused = mirror_error(root);
        assert!(
            refused.starts_with(r#""./mount" is a mount point"#),
            "{refused}"
        );
        let mount = root.join("from/mount");
        rustix::mount::unmount(&mount, rustix::mount::UnmountFlags::empty()).unwrap();
        fs::remove_dir(mount).unwrap();
        mirror(root, u64::MAX, change).unwrap();
    });
}

/// Why a mirror of `root/from` fails, which the survey must foresee.
fn mirror_error(root: &Path) -> String {
    let (from, mut result) = (root.join("from"), Ok(()));
    let _broken = connect(root, u64::MAX, 0, |link| {
        let sender = Sender::new(&from, link, CancellationToken::new(), &|_| ());
        result = sender.unwrap().finish();
    });
    let refused = result.unwrap_err().to_string();
    assert_eq!(flags::survey(&from).unwrap_err().to_string(), refused);
    refused
}

#[test]
fn flags_arrive_or_are_refused() {
    crate::mounted::in_mount_namespace(|root| {
        fs::create_dir_all(root.join("from/logs")).unwrap();
        fs::write(root.join("from/logs/audit"), "rows").unwrap();
        let file = |path: &str| File::open(root.join(path)).unwrap();
        let set = |path: &str, flags| ioctl_setflags(file(path), flags).unwrap();
        set("from/logs", IFlags::NODUMP);
        set("from/logs/audit", IFlags::NODUMP);
        mirror(root, u64::MAX, || set("from/logs/audit", IFlags::NOATIME)).unwrap();
        let arrived = ["to/logs", "to/logs/audit"].map(|path| ioctl_getflags(file(path)).unwrap());
        assert_eq!(arrived, [IFlags::NODUMP, IFlags::NOATIME]);
        for (path, flag, expected) in [
            (
                "from/logs/audit",
                IFlags::APPEND,
                r#""./logs/audit" is append-only"#,
            ),
            ("from", IFlags::IMMUTABLE, r#""./" is immutable"#),
        ] {
            set(path, flag);
            let refused = mirror_error(root);
            assert!(refused.starts_with(expected), "{refused}");
            set(path, IFlags::empty());
        }
    });
}

#[test]
fn any_changes_arrive_after_a_break_at_any_byte() {
    crate::mounted::in_mount_namespace(|root| {
        let (from, mut random) = (root.join("from"), StdRng::seed_from_u64(1));
        fs::create_dir(&from).unwrap();
        let mut breaks = 0;
        for round in 0..=u8::MAX {
            change_at_random(&from, &mut random, round);
            breaks += u32::from(mirror(root, round.into(), || ()).is_err());
            mirror(root, u64::MAX, || {
                change_at_random(&from, &mut random, !round);
            })
            .unwrap();
            assert_eq!(describe(&root.join("to")), describe(&from), "round {round}");
        }
        assert!(breaks > 50, "{breaks}");
    });
}

#[test]
fn only_missing_and_changed_blocks_are_sent() {
    let ((root, file), block) = (with_blocks(8), BLOCK as u64);
    let broken = mirror(root.path(), 5 * block + 1000, || ());
    assert!(matches!(broken, Err(CopyError::Link(_))), "{broken:?}");
    let sent = mirror(root.path(), u64::MAX, || {
        let before = file.metadata().unwrap().modified().unwrap();
        file.write_all_at(b"x", 9).unwrap();
        let punch = rustix::fs::FallocateFlags::PUNCH_HOLE | rustix::fs::FallocateFlags::KEEP_SIZE;
        rustix::fs::fallocate(&file, punch, block, 4 * block).unwrap();
        file.set_modified(before).unwrap();
    });
    assert_eq!(sent.unwrap(), (3 + 1) * block);
    assert!(is_copied(root.path()));
    assert!(root.path().join("to/file").metadata().unwrap().blocks() * 512 < 5 * block);
}

#[test]
fn the_verification_finds_damage_on_the_new_disk() {
    let (root, file) = with_blocks(2);
    mirror(root.path(), u64::MAX, || {
        file.write_all_at(b"new", 0).unwrap();
        let copy = File::options()
            .write(true)
            .open(root.path().join("to/file"));
        copy.unwrap().write_all_at(b"damage", BLOCK as u64).unwrap();
    })
    .unwrap();
    assert!(is_copied(root.path()));
}

#[test]
fn the_receiver_stays_within_its_directory_and_its_space() {
    let (root, _) = with_blocks(0);
    let root = root.path();
    fs::create_dir(root.join("to")).unwrap();
    symlink("../from", root.join("to/directory")).unwrap();
    symlink("../from/file", root.join("to/link")).unwrap();
    let (before, absolute) = (describe(&root.join("from")), root.join("from/file"));
    let inode = |mode, target: &str| Inode {
        mode,
        target: target.into(),
        times: vec![0; 4],
        ..Inode::default()
    };
    for (path, operation, keep_free) in [
        ("../from/file", Operation::Delete(()), 0),
        (absolute.to_str().unwrap(), Operation::Delete(()), 0),
        ("directory/file", Operation::Delete(()), 0),
        ("", Operation::Create(inode(0o120_777, "../from")), 0),
        ("link", Operation::Write(vec![1].into()), 0),
        ("link", Operation::Update(inode(0o100_777, "")), 0),
        ("hard", Operation::Create(inode(0, "directory/file")), 0),
        ("new", Operation::Create(inode(0o100_600, "")), u64::MAX),
    ] {
        let result = connect(root, u64::MAX, keep_free, |mut link| {
            for operation in [operation, Operation::Verified(())].map(Some) {
                link.send(&Request {
                    path: path.into(),
                    offset: 0,
                    operation,
                })
                .unwrap();
            }
            link.flush().unwrap();
        });
        let is_refused = result.is_err_and(|error| !matches!(error, CopyError::Link(_)));
        assert!(is_refused, "{path}");
        assert_eq!(describe(&root.join("from")), before, "{path}");
    }
}
