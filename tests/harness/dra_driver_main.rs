//! The test DRA driver as a program. It reads claims with kubectl and `KUBECONFIG`, and appends its calls to a file.

mod dra_driver;

use std::fs::File;
use std::process::Command;

use anyhow::{Context, Result, bail};

fn main() -> Result<()> {
    let arguments: Vec<String> = std::env::args().collect();
    let [_, name, kubelet_dir, cdi_dir, log] = &arguments[..] else {
        bail!("usage: dra-driver NAME KUBELET_DIR CDI_DIR LOG");
    };
    let reader = dra_driver::reader(Command::new(pintle_lab::tools::kubectl()));
    let mut driver = dra_driver::Driver::new(name, cdi_dir.into(), reader);
    let file = File::options().create(true).append(true).open(log);
    driver.state().log = Some(file.with_context(|| format!("failed to open {log}"))?);
    let started = driver.start(kubelet_dir.as_ref(), "dra.sock");
    started.with_context(|| format!("failed to listen in {kubelet_dir}"))?;
    loop {
        std::thread::park();
    }
}
