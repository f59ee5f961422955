//! `cargo xtask demo`: from a fresh machine to a page, with one command.
//!
//! Checks the machine, builds unless this commit is installed, starts a node on the embedded defaults (or uses the one
//! that runs), gets the images, applies tests/manifests/web.yaml and shows it reachable: from
//! the host through the ClusterIP, and from a pod by its DNS name. In a cluster that
//! existed before, it works in a new namespace and changes no other object.

mod binary;
mod pulls;

use std::io::Write;
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant, UNIX_EPOCH};

use anyhow::{Context, Result, ensure};
use pintle_lab::Wait;

use crate::command::{find, output, quiet, run};
use crate::journey::{Kubectl, fetch_until};
use crate::{build, preflight, setup};
use pulls::Images;

const KUBECONFIG: &str = "/etc/pintle/admin.kubeconfig";
const MANIFEST: &str = "tests/manifests/web.yaml";

/// The defaults of a new cluster: its API's port, and the share of free space below which a node starts no pod.
const API_PORT: u16 = 6443;
const EVICTION_THRESHOLD: f64 = 0.05;

/// Runs the whole demo.
pub(crate) fn run_demo(workspace: &Path, release: bool) -> Result<()> {
    preflight::become_root("the demo's node")?;
    preflight::check_kernel()?;
    let data_dir = std::env::var_os("PINTLE_DATA_DIR").unwrap_or("/var/lib/pintle".into());
    let data_dir = Path::new(&data_dir);
    let existed = data_dir.exists() && data_dir.read_dir()?.next().is_some();
    if !existed {
        check_defaults(data_dir)?;
    }
    let kubectl = Kubectl {
        program: kubectl_program(workspace)?,
        kubeconfig: KUBECONFIG.into(),
    };
    let installed = binary::installed(workspace);
    let is_optimised = release || installed.is_some();
    let pintle = installed.map_or_else(|| compile(workspace, release), Ok)?;

    let started = start(&pintle)?;
    ensure!(
        started || !release,
        "--release cannot change the build of a running node: stop it with `sudo {} down`, or omit the flag",
        pintle.display()
    );
    let images = Images::bring(workspace, &pintle)?;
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
    if let Err(error) = serve(workspace, &pintle, &kubectl, &namespace, &images) {
        println!("demo: failed; `pintle check` may name the cause:\n");
        // It exits with 1 if it finds one.
        Command::new(&pintle).arg("check").status()?;
        return Err(error);
    }

    let (pintle, kubectl) = (pintle.display(), kubectl.program.display());
    println!(
        "demo: done. The node keeps running; look around with\n  \
         sudo {kubectl} --kubeconfig {KUBECONFIG} -n {namespace} get pods -o wide\n  \
         sudo {pintle} status\n\
         and stop it with\n  \
         sudo {pintle} down"
    );
    let stand_ins = images.stand_ins().join(" ");
    if !stand_ins.is_empty() {
        println!(
            "demo: its pods run stand-ins, not the images of {MANIFEST}. After deleting the pods, remove those with\n  \
             sudo {pintle} image rm {stand_ins}"
        );
    }
    if started && !is_optimised {
        println!(
            "demo: this build is not optimised. For measurements and real use, stop the \
             node and run `cargo xtask demo --release`, or install Pintle as the README describes."
        );
    }
    Ok(())
}

/// Fails on what would keep a new cluster from running pods, and `pintle check` could report only after the build.
fn check_defaults(data_dir: &Path) -> Result<()> {
    TcpListener::bind((Ipv4Addr::LOCALHOST, API_PORT)).with_context(|| {
        format!("failed to listen on the API's port {API_PORT}; is another Kubernetes running?")
    })?;
    let (free, total) = preflight::space_gib(data_dir)?;
    ensure!(
        free >= total * EVICTION_THRESHOLD,
        "the disk of {} has {free:.1} GiB free, and a node starts no pod below {:.1} GiB",
        data_dir.display(),
        total * EVICTION_THRESHOLD
    );
    Ok(())
}

/// Where none can be installed, the demo uses the user's own kubectl.
fn kubectl_program(workspace: &Path) -> Result<PathBuf> {
    let program = crate::peers::kubectl(workspace)
        .or_else(|error| find("kubectl").ok_or(error))
        .context("the demo needs kubectl 1.20 or newer on the PATH")?;
    quiet(Command::new(&program).args(["version", "--client"]))?;
    Ok(program)
}

fn compile(workspace: &Path, release: bool) -> Result<PathBuf> {
    setup::require(&setup::BUILD_NEEDS)?;
    if release {
        build::run_build(workspace)
    } else {
        build::for_demo(workspace)
    }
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

/// Applies the manifest, and prints the page and the objects.
fn serve(
    workspace: &Path,
    pintle: &Path,
    kubectl: &Kubectl,
    namespace: &str,
    images: &Images,
) -> Result<()> {
    let namespaced = |line: &str| kubectl.command(&format!("-n {namespace} {line}"));
    let text = std::fs::read_to_string(workspace.join(MANIFEST))?;
    let mut manifest = tempfile::NamedTempFile::new()?;
    manifest.write_all(text.replace(pulls::NGINX, &images.nginx).as_bytes())?;
    println!("demo: kubectl apply -f {MANIFEST}");
    output(namespaced("apply -f").arg(manifest.path()))?;
    println!("demo: pintle journey deploy/web-api --follow\n");
    run(Command::new(pintle)
        .args(["journey", "deploy/web-api", "--follow", "--timeout=2m"])
        .args(["--kubeconfig", KUBECONFIG, "-n", namespace]))?;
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
        indent(&from_pod(namespaced, &images.busybox)?)
    );
    println!(
        "{}",
        output(&mut namespaced(
            "get deploy,rs,pods,svc,endpointslices -o wide"
        ))?
    );
    Ok(())
}

/// Fetches the page inside the cluster, by the Service's short name.
fn from_pod(namespaced: impl Fn(&str) -> Command, image: &str) -> Result<String> {
    let mut client = namespaced(&format!(
        "run web-client --image={image} --restart=Never --command --"
    ));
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
