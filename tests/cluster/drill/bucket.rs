//! The bucket set-up of docs/volume-backups.md, against a real S3 server and with the nodes' credentials.

use super::*;

const GUIDE: &str = include_str!("../../../docs/volume-backups.md");

#[test]
#[ignore = "full: needs rclone and SeaweedFS"]
fn backups_survive_whatever_the_nodes_credentials_can_delete() {
    let Some(lan) = lan() else { return };
    let mut offsite = Offsite::new(&lan);
    let settings = offsite.serve_s3();
    let dir = offsite.machine.dir();
    let script = |user: &str, script: &str| {
        let rclone = target_dir().join("tools/rclone/bin");
        let prelude = format!(
            r#"export PATH={}:$PATH RCLONE_CONFIG=/dev/null RCLONE_CONFIG_S3_TYPE=s3 RCLONE_S3_PROVIDER=Other
            export RCLONE_S3_ENDPOINT=http://{S3}:8333 RCLONE_S3_NO_CHECK_BUCKET=true
            export RCLONE_S3_ACCESS_KEY_ID={user} RCLONE_S3_SECRET_ACCESS_KEY={user}-secret
            s3() {{
                path=$1; shift
                curl -s --aws-sigv4 aws:amz:us-east-1:s3 -u {user}:{user}-secret -H 'x-amz-content-sha256: UNSIGNED-PAYLOAD' \
                    -H 'content-type: application/octet-stream' "$@" "$RCLONE_S3_ENDPOINT/drill$path"
            }}"#,
            rclone.display()
        );
        shell(dir, &format!("{prelude}\n{script}"))
    };
    let policy = GUIDE
        .split("```")
        .find_map(|it| it.trim().strip_prefix("json"))
        .unwrap();
    fs::write(dir.join("policy"), policy.replace(":::backups", ":::drill")).unwrap();
    script(
        "servers",
        "rclone backend versioning s3:drill Enabled; s3 '?policy=' -f -X PUT --data-binary @policy",
    );

    let mut server = Node::prepare_server(&lan, 1, &settings);
    server.up();
    server.import_busybox();
    let files = create_files(&server, &server);
    // The second backup prunes the first.
    let saved = [0, 1].map(|_| run(&mut server.pintle(&["backup", "now", "-o", "json"])));
    let saved: serde_json::Value = serde_json::from_str(&saved[1]).unwrap();
    let before = script("servers", "sleep 1; date -u +%FT%TZ; sleep 1");

    let listing = script("servers", "s3 '?prefix=prod%2F&versions=' -f");
    let between = |text: &str, tag: &str| {
        let rest = text.split_once(&format!("<{tag}>")).unwrap().1;
        rest.split_once('<').unwrap().0.to_owned()
    };
    let versions = listing.split("<Version>").skip(1);
    let versions: Vec<_> = versions
        .map(|it| (between(it, "Key"), between(it, "VersionId")))
        .collect();
    assert!(versions.iter().any(|(key, _)| key.contains("/snapshots/")));
    let status = |request: &str| {
        script(
            "nodes",
            &format!("s3 {request} -o /dev/null -w '%{{http_code}}'"),
        )
    };
    for (key, version) in &versions {
        let expected = if key.contains("/volumes/") {
            ["200", "204"]
        } else {
            ["403"; 2]
        };
        let found = ["-X PUT -d junk", "-X DELETE"].map(|it| status(&format!("/{key} {it}")));
        assert_eq!(found, expected, "{key}");
        assert_eq!(
            status(&format!("'/{key}?versionId={version}' -X DELETE")),
            "403"
        );
    }
    for request in [
        "'?policy=' -X DELETE",
        "'?lifecycle=' -X DELETE",
        "'?versioning=' -X PUT -d '<VersioningConfiguration><Status>Suspended</Status></VersioningConfiguration>'",
    ] {
        assert_eq!(status(request), "403", "{request}");
    }
    assert!(
        !offsite
            .command(&server, "verify")
            .output()
            .unwrap()
            .status
            .success()
    );

    let steps: Vec<_> = GUIDE
        .lines()
        .filter(|it| it.trim().starts_with("rclone "))
        .collect();
    let steps = (steps.join("\n").replace("s3:backups", "s3:drill")).replace("TIME", before.trim());
    script("servers", &steps);
    run(&mut offsite.command(&server, "verify"));
    let name = saved["name"].as_str().unwrap();
    let restore = [
        "backup", "restore", name, "-n", "default", "--claim", "files", "--as", "back",
    ];
    run(&mut server.pintle(&restore));
    let volume = server.field("pvc/back", "{.spec.volumeName}");
    assert_eq!(
        inventory(&server.path(&format!("data/volumes/{volume}/data"))),
        files
    );
}
