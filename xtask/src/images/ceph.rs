//! Debian's Ceph, with Python and gRPC for the CSI driver in tests/programs/ceph.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result};
use serde_json::json;

use super::Recipe;
use crate::command::quiet;

pub(crate) const RECIPE: Recipe = Recipe {
    file: "ceph-16",
    reference: "localhost/ceph:16",
    packages: &[
        "base-files",
        "base-passwd",
        "busybox-static",
        "ceph-base",
        "ceph-common",
        "ceph-mds",
        "ceph-mon",
        "ceph-osd",
        "e2fsprogs",
        "kmod",
        "libabsl20220623",
        "libaio1",
        "libargon2-1",
        "libblkid1",
        "libboost-iostreams1.74.0",
        "libboost-program-options1.74.0",
        "libboost-thread1.74.0",
        "libbz2-1.0",
        "libc-ares2",
        "libc6",
        "libcap-ng0",
        "libcom-err2",
        "libcryptsetup12",
        "libdaxctl1",
        "libdevmapper1.02.1",
        "libexpat1",
        "libext2fs2",
        "libffi8",
        "libfmt9",
        "libfuse2",
        "libgcc-s1",
        "libibverbs1",
        "libjson-c5",
        "libkeyutils1",
        "libkmod2",
        "libleveldb1d",
        "liblua5.3-0",
        "liblz4-1",
        "liblzma5",
        "libmount1",
        "libncurses6",
        "libndctl6",
        "libnl-3-200",
        "libnl-route-3-200",
        "liboath0",
        "libpcre2-8-0",
        "libpmem1",
        "libprotobuf32",
        "libpython3.11-minimal",
        "libpython3.11-stdlib",
        "librados2",
        "librbd1",
        "librdmacm1",
        "libre2-9",
        "libselinux1",
        "libsnappy1v5",
        "libssl3",
        "libstdc++6",
        "libtinfo6",
        "libudev1",
        "libuuid1",
        "libzstd1",
        "mount",
        "netbase",
        "python3-ceph-argparse",
        "python3-grpcio",
        "python3-minimal",
        "python3-prettytable",
        "python3-protobuf",
        "python3-rados",
        "python3-rbd",
        "python3-six",
        "python3-wcwidth",
        "python3.11-minimal",
        "util-linux",
        "zlib1g",
    ],
    prepare: Some(prepare),
    config: || json!({"Env": ["PATH=/usr/sbin:/usr/bin:/sbin:/bin"], "Cmd": ["sh"]}),
};

/// These would make the image a third larger.
const UNUSED_PROGRAMS: [&str; 8] = [
    "ceph-kvstore-tool",
    "ceph-monstore-tool",
    "ceph-objectstore-tool",
    "ceph-osdomap-tool",
    "cephfs-data-scan",
    "cephfs-journal-tool",
    "cephfs-table-tool",
    "radosgw-admin",
];

fn prepare(root: &Path, _tag: &str) -> Result<()> {
    for name in UNUSED_PROGRAMS {
        fs::remove_file(root.join("usr/bin").join(name))
            .with_context(|| format!("failed to remove {name}"))?;
    }
    fs::create_dir_all(root.join("run/ceph"))?;
    // Compiling at each start is slow under emulation. The archive does not keep the files' times.
    quiet(
        Command::new("chroot")
            .arg(root)
            .args(["/usr/bin/python3", "-B", "-m", "compileall", "-q"])
            .args(["--invalidation-mode", "unchecked-hash"])
            .args(["/usr/lib/python3.11", "/usr/lib/python3/dist-packages"]),
    )
}
