//! The files of `cargo xtask dist`, on machines without a C library, a name server or a default route.

mod default_file;
mod kubectl;
mod root;

use std::fs::{self, File};
use std::io::Write;
use std::net::TcpListener;
use std::path::PathBuf;

use pintle_lab::{Wait, tools};

use crate::harness::http;
use crate::harness::node::{lan, run, target_dir, text, workspace};
use root::Root;

/// The file with this ending in the release that `cargo xtask test --full` has packaged.
fn released(ending: &str) -> PathBuf {
    let dir = target_dir().join("dist-test");
    let sums = fs::read_to_string(dir.join("SHA256SUMS")).expect("a release");
    let mut names = sums
        .split_whitespace()
        .filter(|it| it.starts_with("pintle"));
    dir.join(names.find(|it| it.ends_with(ending)).unwrap())
}

fn binary() -> PathBuf {
    released("64")
}

fn kubectl(server: &Root, line: &str) -> String {
    run(server
        .machine
        .command(tools::kubectl())
        .args(line.split(' '))
        .env("KUBECONFIG", server.path("etc/pintle/admin.kubeconfig"))
        .env("HOME", server.machine.dir())
        .current_dir(workspace()))
}

/// Runs web.yaml on `node`, and fetches it from the server's host and, by name, from a pod.
fn serves_web(server: &Root, node: &Root) {
    for image in ["nginx-1.27", "busybox-1.36"] {
        let archive = File::open(target_dir().join(format!("images/{image}.tar"))).unwrap();
        run(node.command("pintle image import -").stdin(archive));
    }
    kubectl(server, "apply -f tests/manifests/web.yaml");
    kubectl(server, "run client --image=busybox:1.36 -- sleep 600");
    kubectl(server, "rollout status deployment/web-api --timeout=60s");
    kubectl(
        server,
        "wait pod/client --for=condition=Ready --timeout=60s",
    );
    let ip = kubectl(server, "get service/web-api -o jsonpath={.spec.clusterIP}");
    server.machine.enter().unwrap();
    let fetch = || Ok(http::get(format!("{ip}:80").parse()?)?);
    for page in [
        Wait::default().retry("web-api", fetch).unwrap(),
        kubectl(server, "exec client -- wget -qO- http://web-api"),
    ] {
        assert!(page.contains("nginx:1.27"), "{page}");
    }
}

/// The script fails with this message and changes no file.
fn refuses(root: &Root, args: &str, message: &str) {
    let files = || root.sh("mkdir -p /usr/local/bin; find /usr /etc | xargs ls -di");
    let before = files();
    let output = root
        .command(&format!("sh install.sh {args}"))
        .output()
        .unwrap();
    let error = text(&output.stderr);
    assert!(
        !output.status.success() && error.contains(message),
        "{args}: {error}"
    );
    assert_eq!(files(), before, "{args}");
}

#[test]
#[ignore = "full: needs the static binary"]
fn web_is_reachable_from_a_root_that_holds_only_the_binary() {
    let Some(lan) = lan() else { return };
    let root = Root::new(&lan, 1);
    root.copy(&binary(), "bin/pintle");
    run(&mut root.command("pintle up --detach --config /etc/pintle/config.yaml"));
    serves_web(&root, &root);
    for line in ["status", "why deployment/web-api", "reset --yes"] {
        run(&mut root.command(&format!("pintle {line}")));
    }
}

/// The steps of docs/air-gapped.md.
#[test]
#[ignore = "full: needs the static binary"]
fn the_script_starts_a_server_and_joins_an_agent() {
    let Some(lan) = lan() else { return };
    let [server, agent] = [1, 2].map(|number| Root::with_shell(&lan, number));
    let tarball = released(".tar.gz");
    let name = tarball.file_name().unwrap().to_str().unwrap();
    for file in [name, "SHA256SUMS"] {
        server.copy(&tarball.with_file_name(file), &format!("usb stick/{file}"));
    }
    let start = "umask 077; sh install.sh usb*/pintle-*.tar.gz up --bind 198.18.0.1";
    assert!(server.sh(start).ends_with("ready\n"));
    assert_eq!(server.sh("find /usr/local ! -perm -444"), "");
    server.sh("test -s /usr/local/lib/systemd/system/pintle.service");

    server.copy(&binary(), "www/pintle");
    server.sh("httpd -p 198.18.0.1:8000 -h /www");
    let sum = &server.sh("sha256sum /www/pintle")[..64];
    let token = server.sh("pintle token create");
    agent.write("token", format!("\u{feff}{}\r\n", token.trim()));
    // The name resolves only if the host's NSS modules are not tried.
    agent.write(
        "etc/nsswitch.conf",
        "hosts: resolve [UNAVAIL=return] files\n",
    );
    agent.write("etc/hosts", "198.18.0.1 node1\n");
    let join = format!(
        "sh install.sh --sha256 {sum} --token-file token http://198.18.0.1:8000/pintle agent --join node1:6443"
    );
    agent.sh(&join);
    let visible =
        "cat /proc/$(head -n 1 /run/pintle/pintle.lock)/cmdline /var/lib/pintle/pintle.log";
    assert!(!agent.sh(visible).contains(token.trim()));
    kubectl(&server, "cordon node1");
    serves_web(&server, &agent);

    for (root, line) in [(&server, start), (&agent, &join)] {
        let identity = "cat /run/pintle/pintle.lock; ls -Ai /usr/local/bin";
        let before = root.sh(identity);
        root.sh(line);
        assert_eq!(root.sh(identity), before);
    }
    server.sh("cd /www; sha256sum pintle >SHA256SUMS");
    refuses(&server, "www/pintle up --port 7443", "/run/pintle");
    server.sh("cd /www; echo >>pintle; sha256sum pintle >SHA256SUMS");
    refuses(&server, "www/pintle", "pintle upgrade");
}

#[test]
#[ignore = "full: needs the static binary"]
fn a_key_admits_only_a_release_that_it_signed() {
    let Some(lan) = lan() else { return };
    let root = Root::with_shell(&lan, 1);
    root.add_program("minisign");
    root.copy(&binary(), "pintle");
    root.sh("sha256sum pintle >SHA256SUMS; for key in a b; do minisign -GW -p $key.pub -s ./$key.key; done");
    refuses(
        &root,
        "--key a.pub pintle",
        "failed to read SHA256SUMS.minisig",
    );
    root.sh("minisign -Sm SHA256SUMS -s a.key");
    refuses(
        &root,
        "--key b.pub pintle",
        "failed to verify the signature",
    );
    root.sh("sh install.sh --no-start --key $(tail -n 1 a.pub) pintle; pintle version");
    root.sh("unix2dos a.pub; sh install.sh --no-start --key a.pub pintle; test ! -e /run/pintle");
    root.sh("echo >>pintle; sha256sum pintle >SHA256SUMS");
    refuses(
        &root,
        "--key a.pub pintle",
        "failed to verify the signature",
    );
}

#[test]
#[ignore = "full: needs the static binary"]
fn the_rpm_restarts_the_units_at_an_upgrade_and_stops_them_at_removal() {
    let Some(lan) = lan() else { return };
    let root = Root::with_shell(&lan, 1);
    root.write("bin/systemctl", "#!/bin/sh\necho \"$*\" >>/calls\n");
    root.sh("mkdir -p /run/systemd/system /var/tmp");
    let config = root.sh("cat /etc/pintle/config.yaml");
    let rpm = |action: &str, package: PathBuf| {
        let mut rpm = root.machine.command("rpm");
        // No package provides /bin/sh here.
        rpm.args(["--nodeps", "--root"]).arg(root.path(""));
        run(rpm.args([action]).arg(package));
        root.sh("cat /calls; rm /calls")
    };
    let mut query = root.machine.command("rpm");
    query.args(["--query", "--recommends", "--package"]);
    let recommended = query.arg(released(".rpm")).output().unwrap().stdout;
    assert!(String::from_utf8_lossy(&recommended).contains("container-selinux"));
    assert_eq!(rpm("--install", released(".rpm")), "daemon-reload\n");
    root.sh("pintle version; grep =/usr/bin/pintle /usr/lib/systemd/system/pintle.service");
    let calls = rpm("--reinstall", released(".rpm"));
    assert!(
        calls.contains("try-restart") && !calls.contains("stop"),
        "{calls}"
    );
    assert_eq!(root.sh("cat /etc/pintle/config.yaml"), config);
    assert!(rpm("--erase", "pintle".into()).starts_with("stop "));
    assert_eq!(root.sh("find /usr -type f"), "");
}

#[test]
fn the_script_refuses_bad_input_and_changes_nothing() {
    let Some(lan) = lan() else { return };
    if !pintle_needs::programs(&["busybox"]) {
        return;
    }
    let root = Root::with_shell(&lan, 1);
    let mut foreign = fs::read(root.path("bin/busybox")).unwrap();
    // `e_machine`: RISC-V.
    foreign[18] = 243;
    root.write("foreign", foreign);
    root.sh(
        "cp bin/busybox other; cp other tampered; echo '<html>' >page; : >empty
        tar -czf etc.tar.gz etc; head -c 40 etc.tar.gz >cut.tar.gz; httpd -p 127.0.0.1:80 -h /etc",
    );
    let sums = root.sh("sha256sum foreign other tampered page empty *.gz; echo >>tampered");
    root.write(
        "SHA256SUMS",
        format!("\u{feff}{}", sums.replace('\n', "\r\n")),
    );
    for (args, message) in [
        ("tampered", "invalid checksum"),
        ("--sha256 00 other", "invalid checksum"),
        ("bin/busybox", "failed to read bin/SHA256SUMS"),
        ("install.sh", "does not list"),
        ("foreign", "expected one for"),
        ("other", "failed to run"),
        ("page", "expected Pintle's tarball"),
        ("empty", "expected Pintle's tarball"),
        ("etc.tar.gz", "expected Pintle's tarball"),
        ("cut.tar.gz", "failed to unpack"),
        ("http://127.0.0.1/gone", "needs --sha256 or --key"),
        ("https://127.0.0.1/gone", "needs --sha256 or --key"),
        ("--sha256 00 http://127.0.0.1/gone", "failed to copy"),
        ("--key= other", "needs a value"),
        ("--key k other", "needs the program minisign"),
        ("other agent --token=t", "process list"),
        ("--token-file gone other agent", "failed to read a token"),
        ("other --join node2:6443", "unknown option"),
        ("other foreign", "invalid command"),
        ("--no-start other agent", "takes no command"),
    ] {
        refuses(&root, args, message);
    }
    root.sh("mount -t tmpfs -o size=64k full /usr/local/bin");
    refuses(&root, "other", "No space left");
    root.write("usr/bin/pintle", "");
    refuses(&root, "other", "that package");
}

#[test]
fn the_next_run_removes_what_a_killed_one_left() {
    let Some(lan) = lan() else { return };
    if !pintle_needs::programs(&["busybox"]) {
        return;
    }
    let root = Root::with_shell(&lan, 1);
    let listener = root
        .machine
        .netns()
        .run(|| TcpListener::bind("127.0.0.1:80").unwrap());
    listener.set_nonblocking(true).unwrap();
    let mut script = root.command("sh install.sh --sha256 00 http://127.0.0.1/pintle");
    let mut script = script.spawn().unwrap();
    let accepted = Wait::default().retry("the download", || Ok(listener.accept()?.0));
    let mut stream = accepted.unwrap();
    stream.write_all(b"HTTP/1.1 200 OK\r\n\r\nhalf").unwrap();
    root.machine.kill().unwrap();
    script.wait().unwrap();
    assert!(
        root.sh("ls -A /usr/local/bin")
            .starts_with(".pintle-install")
    );
    assert_eq!(root.sh("! sh install.sh gone; ls -A /usr/local/bin"), "");
}
