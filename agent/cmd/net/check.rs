//! `pintle net check`: has every node test the network, tests the external addresses, and prints the matrix.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write as _;
use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use pintle_datapath::observe::check::{Finding, Kind, Report, Verdict, check_external};
use pintle_proto::admin::CheckNetworkRequest;
use pintle_rest::{Api, ApiError, ApiPath, Resource};
use pintle_util::sort::{CollectTree as _, Order as _};
use pintle_util::terminal;
use serde::Serialize;
use serde_json::{Value, json};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;

use crate::explain::Access;
use crate::flags::{Instance, Output};
use crate::{admin, table};

/// Nodes that test at the same time.
const IN_FLIGHT: usize = 32;
/// Keeps the request within the limits of proxies.
const POD_ADDRESSES: usize = 200;
/// The source of the external tests. No node can have this name.
const CLIENT: &str = "(this machine)";
const COLUMNS: [Kind; 6] = [
    Kind::Pod,
    Kind::Mtu,
    Kind::Dns,
    Kind::ClusterIp,
    Kind::NodePort,
    Kind::LoadBalancer,
];

/// Test pods, ClusterIPs, NodePorts, load-balancer addresses, DNS and the MTU from every node
///
/// Each node sends real traffic from a temporary client on its pod network. This machine then
/// connects to the NodePorts and load-balancer addresses. Connections to Services are closed without
/// data, and no object is created. Needs a kubeconfig that may list nodes and pods and get
/// nodes/proxy; on a node without one, only that node sends. Exits non-zero if a test fails.
#[derive(Debug, clap::Args)]
#[command(mut_arg("namespace", |arg| arg.help("Test only this namespace's pods and Services [default: all]")))]
pub(crate) struct Check {
    #[command(flatten)]
    access: Access,
    /// Send only from this machine's node; needs root, but no server
    #[arg(long, conflicts_with_all = ["kubeconfig", "context", "namespace"])]
    local: bool,
    /// Do not connect from this machine, as when it has no route to the nodes
    #[arg(long)]
    skip_external: bool,
    /// Output format
    #[arg(long, short, value_enum, default_value_t = Output::Text)]
    output: Output,
}

#[derive(Serialize)]
struct Row<'a> {
    from: &'a str,
    #[serde(flatten)]
    finding: &'a Finding,
}

pub(super) async fn run(instance: &Instance, args: &Check) -> Result<()> {
    let mut reports = collect(instance, args).await?;
    let external: BTreeSet<_> = reports
        .iter()
        .flat_map(|it| it.external.clone())
        .collect_tree();
    if !args.skip_external && !external.is_empty() {
        reports.push(Report {
            node: CLIENT.to_owned(),
            findings: check_external(external).await,
            ..Report::default()
        });
    }
    let rows = reports.iter().flat_map(|report| {
        report.findings.iter().map(|finding| Row {
            from: &report.node,
            finding,
        })
    });
    let rows: Vec<Row<'_>> = rows.collect();
    let [passed, failed, skipped] =
        [Verdict::Ok, Verdict::Failed, Verdict::Skipped].map(|result| {
            rows.iter()
                .filter(|row| row.finding.result == result)
                .count()
        });
    if args.output == Output::Json {
        let all = json!({"passed": passed, "failed": failed, "skipped": skipped, "results": rows});
        writeln!(std::io::stdout(), "{}", terminal::json(&all)?)?;
    } else {
        table::print(&matrix(&reports))?;
        if failed + skipped > 0 {
            writeln!(std::io::stdout())?;
            table::print(&exceptions(&rows))?;
        }
    }
    ensure!(failed == 0, "{failed} of {} tests failed", passed + failed);
    ensure!(passed > 0, "no node ran any test");
    Ok(())
}

async fn collect(instance: &Instance, args: &Check) -> Result<Vec<Report>> {
    if !args.local {
        let error = match args.access.connect(instance).await {
            Ok(cluster) => return all_nodes(cluster.api, args.access.namespace.as_deref()).await,
            Err(error) => error,
        };
        if args.access.is_given() || !matches!(admin::connect(&instance.run_dir).await, Ok(Some(_)))
        {
            return Err(error);
        }
        eprintln!("pintle: sending from this node only: {error}");
    }
    let mut client = admin::connect_running(&instance.run_dir).await?;
    let response = client
        .check_network(CheckNetworkRequest {})
        .await
        .map_err(admin::refused)?;
    let report = serde_json::from_slice(&response.into_inner().report);
    Ok(vec![report.context("failed to decode the node's report")?])
}

async fn all_nodes(api: Arc<dyn Api>, namespace: Option<&str>) -> Result<Vec<Report>> {
    let nodes = api
        .list(&Resource::NODE.collection(""))
        .await
        .context("failed to list the nodes")?;
    let mut query = Vec::new();
    if let Some(namespace) = namespace {
        api.object(&Resource::NAMESPACE.object("", namespace))
            .await?;
        query.push(("namespace", namespace.to_owned()));
    }
    let pods = sample_pods(&*api, namespace)
        .await
        .context("failed to list the pods")?;
    query.extend((!pods.is_empty()).then(|| ("pod", pods.join(","))));
    let turns = Arc::new(Semaphore::new(IN_FLIGHT));
    let mut requests = JoinSet::new();
    for node in nodes.items {
        let page = Resource::NODE
            .object("", &node.meta.name)
            .join("proxy")
            .join("netcheck");
        let page = query
            .iter()
            .fold(page, |page, (key, value)| page.query(key, value));
        let (api, turn) = (api.clone(), turns.clone().acquire_owned().await?);
        requests.spawn(async move {
            let _turn = turn;
            one_node(&*api, node.meta.name, &page).await
        });
    }
    let mut reports = requests.join_all().await;
    reports.order_by(|a, b| a.node.cmp(&b.node));
    Ok(reports)
}

async fn one_node(api: &dyn Api, node: String, page: &ApiPath) -> Report {
    match api.json::<Report>(page).await {
        Ok(report) => Report { node, ..report },
        Err(error) if error.is_not_found() => {
            Report::untested(node, Verdict::Skipped, "the node was deleted".to_owned())
        }
        Err(ApiError::Unreachable { reason, .. }) => Report::untested(
            node,
            Verdict::Failed,
            format!("its report did not arrive: {reason}; run `pintle net check --local` there"),
        ),
        Err(error) => Report::untested(node, Verdict::Failed, error.to_string()),
    }
}

/// The addresses of one running pod per node. A node knows of other nodes' pods only if they are endpoints.
async fn sample_pods(api: &dyn Api, namespace: Option<&str>) -> Result<Vec<String>> {
    let running = Resource::POD
        .collection(namespace.unwrap_or_default())
        .field("status.phase", "Running");
    let mut by_node = BTreeMap::new();
    for object in api.list(&running).await?.items {
        let pod: Value = object.parse()?;
        if object.meta.deletion_timestamp.is_none() && pod["spec"]["hostNetwork"] != true {
            let addresses = pod["status"]["podIPs"].as_array().into_iter().flatten();
            let addresses: Vec<_> = addresses
                .filter_map(|it| Some(it["ip"].as_str()?.to_owned()))
                .collect();
            by_node.insert(pod["spec"]["nodeName"].to_string(), addresses);
        }
    }
    Ok(by_node
        .into_values()
        .flatten()
        .take(POD_ADDRESSES)
        .collect())
}

fn label(kind: Kind) -> &'static str {
    match kind {
        Kind::Node => "node",
        Kind::Pod => "pod",
        Kind::Mtu => "MTU",
        Kind::Dns => "DNS",
        Kind::ClusterIp => "ClusterIP",
        Kind::NodePort => "NodePort",
        Kind::LoadBalancer => "LoadBalancer",
    }
}

fn matrix(reports: &[Report]) -> Vec<[String; 7]> {
    let line = |from: &str, cell: &dyn Fn(Kind) -> String| {
        std::array::from_fn(|column| match column {
            0 => terminal::line(from).into_owned(),
            _ => cell(COLUMNS[column - 1]),
        })
    };
    let mut lines = vec![line("FROM", &|kind| label(kind).to_uppercase())];
    for report in reports {
        lines.push(line(&report.node, &|kind| {
            let count = |result| {
                report
                    .findings
                    .iter()
                    .filter(|it| (it.check, it.result) == (kind, result))
                    .count()
            };
            match (count(Verdict::Ok), count(Verdict::Failed)) {
                (0, 0) => "-".to_owned(),
                (passed, 0) => format!("{passed} ok"),
                (passed, failed) => format!("{failed} of {} failed", passed + failed),
            }
        }));
    }
    lines
}

/// The failed and skipped tests, with one line for all sources that agree.
fn exceptions(rows: &[Row<'_>]) -> Vec<[String; 5]> {
    let mut sources = BTreeMap::<&Finding, Vec<&str>>::new();
    for row in rows.iter().filter(|row| row.finding.result != Verdict::Ok) {
        sources.entry(row.finding).or_default().push(row.from);
    }
    let mut lines = vec![["RESULT", "CHECK", "FROM", "TO", "DETAIL"].map(str::to_owned)];
    for (finding, sources) in sources {
        let from = match sources.as_slice() {
            [first, rest @ ..] if rest.len() > 2 => format!("{first} and {} more", rest.len()),
            few => few.join(", "),
        };
        let result = if finding.result == Verdict::Failed {
            "failed"
        } else {
            "skipped"
        };
        let cells = [
            result,
            label(finding.check),
            &from,
            &finding.to,
            &finding.detail,
        ];
        lines.push(cells.map(|cell| terminal::line(cell).into_owned()));
    }
    lines
}
