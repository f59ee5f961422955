//! Debian's PostgreSQL, for the storage tests of `--full`.

use std::fs;
use std::io::Write;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use anyhow::Result;
use serde_json::json;

use super::Recipe;

pub(crate) const RECIPE: Recipe = Recipe {
    file: "postgres-15",
    reference: "localhost/postgres:15",
    packages: &[
        "base-files",
        "base-passwd",
        "busybox-static",
        "libaudit1",
        "libc6",
        "libcap-ng0",
        "libcap2",
        "libcom-err2",
        "libffi8",
        "libgcc-s1",
        "libgcrypt20",
        "libgmp10",
        "libgnutls30",
        "libgpg-error0",
        "libgssapi-krb5-2",
        "libhogweed6",
        "libicu72",
        "libidn2-0",
        "libk5crypto3",
        "libkeyutils1",
        "libkrb5-3",
        "libkrb5support0",
        "libldap-2.5-0",
        "liblz4-1",
        "liblzma5",
        "libnettle8",
        "libp11-kit0",
        "libpam0g",
        "libpq5",
        "libreadline8",
        "libsasl2-2",
        "libssl3",
        "libstdc++6",
        "libsystemd0",
        "libtasn1-6",
        "libtinfo6",
        "libunistring2",
        "libxml2",
        "libzstd1",
        "netbase",
        "postgresql-15",
        "postgresql-client-15",
        "tzdata",
        "zlib1g",
    ],
    prepare: Some(prepare),
    config: || {
        json!({
            "Env": [
                "PATH=/usr/lib/postgresql/15/bin:/usr/bin:/bin",
                "PGDATA=/var/lib/postgresql/data/pgdata",
                "PGHOST=/tmp",
                "PGUSER=postgres",
            ],
            "User": "999:999",
            "Cmd": ["start-postgres"],
            "StopSignal": "SIGINT",
        })
    },
};

/// `fsGroup` makes the files group-writable, which PostgreSQL refuses; the official image has the same `chmod`.
const START: &str = r#"#!/bin/sh
set -e
if [ ! -e "$PGDATA" ]; then
    rm -rf "$PGDATA.new"
    initdb --auth=trust --no-locale --pgdata="$PGDATA.new"
    echo 'host all all all trust' >>"$PGDATA.new/pg_hba.conf"
    sync "$PGDATA.new/pg_hba.conf"
    mv "$PGDATA.new" "$PGDATA"
fi
chmod 00700 "$PGDATA"
exec postgres -h '*' -k /tmp
"#;

fn prepare(root: &Path, _tag: &str) -> Result<()> {
    for (file, line) in [
        ("etc/passwd", "postgres:x:999:999::/tmp:/bin/sh"),
        ("etc/group", "postgres:x:999:"),
    ] {
        writeln!(
            fs::File::options().append(true).open(root.join(file))?,
            "{line}"
        )?;
    }
    // Only the JIT reads it, and LLVM is not installed.
    fs::remove_dir_all(root.join("usr/lib/postgresql/15/lib/bitcode"))?;
    fs::remove_file(root.join("usr/lib/postgresql/15/lib/llvmjit.so"))?;
    let script = root.join("usr/bin/start-postgres");
    fs::write(&script, START)?;
    Ok(fs::set_permissions(
        script,
        fs::Permissions::from_mode(0o755),
    )?)
}
