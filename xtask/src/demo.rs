//! `cargo xtask demo`: from a fresh machine to a page, with one command.
//!
//! Installs what is missing, builds, starts a node on the embedded defaults (or uses the one
//! that runs), gets the images, applies tests/manifests/web.yaml and shows it reachable: from
//! the host through the ClusterIP, and from a pod by its DNS name. In a cluster that
//! existed before, it works in a new namespace and changes no other object.

use std::net::SocketAddr;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant, UNIX_EPOCH};

use anyhow::{Context, Result, bail, ensure};
use pintle_lab::Wait;

use crate::command::{find, is_root, output, run};
use crate::journey::{Kubectl, fetch_until};
use crate::{build, images, setup};

const KUBECONFIG: &str = "/etc/pintle/admin.kubeconfig";

/// How long a registry may take to answer before the demo goes on without it.
const REGISTRY_PATIENCE: Duration = Duration::from_secs(20);

/// The images of the demo.
const REFERENCES: [&str; 2] = [
    "docker.io/library/nginx:1.27",
    "docker.io/library/busybox:1.36",
];

/// Runs the whole demo.
pub(crate) fn run_demo(workspace: &Path, release: bool) -> Result<()> {
    if !is_root() {
        bail!("the demo starts a node, which needs root: sudo cargo xtask demo");
    }
    setup::require(&setup::BUILD_NEEDS)?;
    let pintle = build::with_profile(workspace, if release { "release" } else { "demo" })?;
    let data_dir = std::env::var_os("PINTLE_DATA_DIR").unwrap_or("/var/lib/pintle".into());
    let data_dir = Path::new(&data_dir);
    let existed = data_dir.exists() && data_dir.read_dir()?.next().is_some();
    let started = start(&pintle)?;
    ensure!(
        started || !release,
        "--release cannot change the build of a running node: stop it with `{} down`, or omit the flag",
        pintle.display()
    );
    let kubectl = Kubectl {
        program: kubectl_program(workspace)?,
        kubeconfig: KUBECONFIG.into(),
    };
    bring_images(workspace, &pintle)?;

    let namespace = if started && !existed {
        "default".to_owned()
    } else {
        let name = format!("pintle-demo-{}", UNIX_EPOCH.elapsed()?.as_secs());
        kubectl.output(&format!("create namespace {name}"))?;
        println!(
            "demo: the cluster is not new; using the namespace {name}, which you may delete afterwards"
        );
        name
    };
    let namespaced = |line: &str| kubectl.command(&format!("-n {namespace} {line}"));

    let manifest = workspace.join("tests/manifests/web.yaml");
    println!("demo: kubectl apply -f tests/manifests/web.yaml");
    output(namespaced("apply -f").arg(&manifest))?;
    println!("demo: pintle journey deploy/web-api --follow\n");
    run(Command::new(&pintle)
        .args(["journey", "deploy/web-api", "--follow", "--timeout=2m"])
        .args(["--kubeconfig", KUBECONFIG, "-n", &namespace]))?;
    let ip = output(&mut namespaced(
        "get service web-api -o jsonpath={.spec.clusterIP}",
    ))?;
    let address = SocketAddr::new(ip.parse().context("failed to parse the ClusterIP")?, 80);
    let page = fetch_until(address, Duration::from_secs(5))?;
    println!(
        "\ndemo: from this host, http://{address}/ answers:\n{}",
        indent(&page)
    );
    println!(
        "demo: from a pod, http://web-api/ answers:\n{}",
        indent(&from_pod(namespaced)?)
    );
    println!(
        "{}",
        output(&mut namespaced(
            "get deploy,rs,pods,svc,endpointslices -o wide"
        ))?
    );
    println!(
        "demo: done. The node keeps running; look around with\n  \
         export KUBECONFIG={KUBECONFIG}\n  {} -n {namespace} get pods -o wide\n  {} status\n\
         and stop it with `{} down`.",
        kubectl.program.display(),
        pintle.display(),
        pintle.display()
    );
    if started && !release {
        println!(
            "demo: this build is only partly optimised. For measurements and real use, stop the \
             node and run `cargo xtask demo --release` or `cargo xtask dist`."
        );
    }
    Ok(())
}

/// Starts the node, or restarts one of an older build on the same data. Returns false if one runs already.
fn start(pintle: &Path) -> Result<bool> {
    let running = Command::new(pintle)
        .arg("status")
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .status();
    if running.is_ok_and(|status| status.success()) {
        println!("demo: a node is running already");
        return Ok(false);
    }
    println!("demo: pintle up --detach");
    let started = Instant::now();
    run(Command::new(pintle).args(["up", "--detach"]))?;
    println!("demo: node Ready after {:.0?}", started.elapsed());
    Ok(true)
}

/// Where apt cannot provide one, the demo uses the user's own kubectl.
fn kubectl_program(workspace: &Path) -> Result<std::path::PathBuf> {
    crate::peers::kubectl(workspace).or_else(|error| find("kubectl").ok_or(error))
}

/// Pulls the images where a registry is reachable, otherwise imports the ones built from Debian
/// packages, and says which.
fn bring_images(workspace: &Path, pintle: &Path) -> Result<()> {
    let missing = {
        let have = output(Command::new(pintle).args(["image", "ls"]))?;
        REFERENCES
            .iter()
            .filter(|reference| !have.contains(*reference))
            .count()
    };
    if missing == 0 {
        println!("demo: the images are on the node already");
        return Ok(());
    }
    if REFERENCES.iter().all(|reference| pulls(pintle, reference)) {
        println!("demo: pulled the images from their registry");
        return Ok(());
    }
    println!("demo: no registry is reachable; importing images built from Debian packages");
    let archives = images::run(workspace)?;
    run(Command::new(pintle)
        .args(["image", "import"])
        .args(archives))
}

fn pulls(pintle: &Path, reference: &str) -> bool {
    let pull = Command::new(pintle)
        .args(["image", "pull", reference])
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn();
    let Ok(mut pull) = pull else { return false };
    let exited = || !matches!(pull.try_wait(), Ok(None));
    if Wait::up_to(REGISTRY_PATIENCE)
        .until("the pull", exited)
        .is_err()
    {
        drop(pull.kill());
    }
    pull.wait().is_ok_and(|status| status.success())
}

/// Fetches the page inside the cluster, by the Service's short name.
fn from_pod(namespaced: impl Fn(&str) -> Command) -> Result<String> {
    let mut client = namespaced("run web-client --image=busybox:1.36 --restart=Never --command --");
    output(client.args(["wget", "-q", "-O-", "http://web-api/"]))?;
    let phase = Wait::default().retry("the client pod to end", || {
        let phase = output(&mut namespaced(
            "get pod web-client -o jsonpath={.status.phase}",
        ))?;
        ensure!(
            ["Succeeded", "Failed"].contains(&phase.as_str()),
            "it is {phase}:\n{}",
            output(&mut namespaced("describe pod web-client"))?
        );
        Ok(phase)
    })?;
    let page = output(&mut namespaced("logs web-client"))?;
    ensure!(phase == "Succeeded", "the client pod failed:\n{page}");
    output(&mut namespaced("delete pod web-client --wait=false"))?;
    Ok(page)
}

fn indent(text: &str) -> String {
    text.lines()
        .fold(String::new(), |shown, line| shown + "    " + line + "\n")
}
