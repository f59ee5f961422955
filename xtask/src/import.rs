//! `cargo xtask import`: runs `tests/import/run.sh`, which moves a stock cluster to two Pintle nodes and back.

use std::net::Ipv4Addr;
use std::path::{Path, absolute};

use anyhow::{Context, Result};
use pintle_lab::{Cluster, Machine, Nic};

use crate::stock::{Programs, Stock};
use crate::{command, images, peers};

const HELM_VERSION: &str = "4.2.0";

pub(crate) fn run(workspace: &Path, pintle: &Path) -> Result<()> {
    let (programs, pintle) = (Programs::install(workspace)?, absolute(pintle)?);
    let helm = peers::from_conda(workspace, "kubernetes-helm", HELM_VERSION)?.join("helm");
    let postgres = images::build_if_missing(workspace, &images::postgres::RECIPE)?;
    let archives = [images::busybox(workspace)?, postgres];
    let builder = Cluster::builder(&pintle).server("n1", 1).worker("n2", 2);
    let new = builder.images(archives.clone()).start()?;
    let machine = Machine::on(&new.lan, "old", [Nic::new(0, 10)])?;
    let old = Stock::new(&programs, &[(&machine, Ipv4Addr::new(198, 18, 0, 10))])?;
    let _ends_with_the_machine = old.start(&machine)?;
    old.import(&machine, &archives)?;
    old.wait_ready(&machine)?;
    old.deploy_dns(&machine)?;
    let client = Machine::on(&new.lan, "client", [Nic::new(0, 9)])?;
    let mut script = client.command("sh");
    script
        .arg(workspace.join("tests/import/run.sh"))
        .current_dir(client.dir())
        .env("NO_PROXY", "*")
        .env("PINTLE", &pintle)
        .env("HELM", absolute(helm)?)
        .env("KUBECTL", absolute(peers::stock_kubectl(workspace)?)?)
        .env("OLD", old.kubeconfig())
        .env("OLD_DIR", absolute(machine.dir())?)
        .env("NEW", absolute(new.nodes[0].instance().kubeconfig())?);
    command::run(&mut script).context("the import test failed")
}
