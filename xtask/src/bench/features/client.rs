//! The user of a cluster, who runs a row's steps. Its own CPU time is not the cluster's.

use std::collections::HashSet;
use std::fs::{self, File};
use std::path::Path;
use std::process::Stdio;
use std::time::Instant;

use anyhow::{Context, Result, anyhow, bail, ensure};
use pintle_lab::{Api, Host, Instance, Machine, Request, Wait, cgroup};
use serde_json::{Value, json};

use super::site::{Cost, Site};
use super::table::{self, Step, matches};
use crate::bench::memory::cgroup_cpu;
use crate::objects::{name, text};
use crate::single::TIMEOUT;

/// The connections of [`Step::Each`].
const CONNECTIONS: usize = 4;
/// The cgroups of scripts, within the client's.
const UNMEASURED: &str = "host";
const PLAIN: &str = "plain";

/// Dropping it ends the processes that scripts have left, and deletes their files.
pub(super) struct Client<'a> {
    workspace: &'a Path,
    site: &'a Site,
    machine: Machine,
    namespace: String,
    count: usize,
}

impl<'a> Client<'a> {
    /// Creates a namespace, and waits until that takes pods.
    pub(super) fn new(
        workspace: &'a Path,
        site: &'a Site,
        row: &str,
        count: usize,
    ) -> Result<Self> {
        let machine = Machine::new("client")?;
        cgroup::create(&machine.cgroup().join(PLAIN))?;
        let namespace = format!("{row}-{count}");
        let mut api = site.connect()?;
        let object =
            json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": namespace}});
        api.create("/api/v1/namespaces", &object)?;
        let account = format!("/api/v1/namespaces/{namespace}/serviceaccounts/default");
        Wait::default().retry("the default ServiceAccount", || api.get(&account))?;
        Ok(Self {
            workspace,
            site,
            machine,
            namespace,
            count,
        })
    }

    /// Runs steps in order. `index` is the value of `$I`.
    pub(super) fn run(&self, api: &mut Api, steps: &[Step], index: usize) -> Result<()> {
        steps
            .iter()
            .try_for_each(|step| self.step(api, step, index))
    }

    fn step(&self, api: &mut Api, step: &Step, index: usize) -> Result<()> {
        let string = |template: &str| self.expand(template, index);
        let value = |template: &Value| {
            let numbered = (template.to_string()).replace("\"$N\"", &self.count.to_string());
            serde_json::from_str::<Value>(&string(&numbered))
        };
        match step {
            Step::Create(object) => {
                let request = Request::post(&string(&collection(object)), &value(object)?);
                api.call(&request).map(drop)
            }
            Step::Get(path, pattern) => expect(api, &Request::get(string(path)), &value(pattern)?),
            Step::Post(path, body, pattern) => {
                let request = Request::post(&string(path), &value(body)?);
                expect(api, &request, &value(pattern)?)
            }
            Step::Patch(path, body) => {
                let request = Request::patch(&string(path), &value(body)?);
                api.call(&request.content_type("application/merge-patch+json"))
                    .map(drop)
            }
            Step::Apply(path, body) => api
                .call(&Request::apply(&string(path), &value(body)?))
                .map(drop),
            Step::Delete(path) => api.call(&Request::delete(&string(path))).map(drop),
            Step::Await(path, count, pattern) => {
                let count = serde_json::from_value(value(count)?)?;
                await_matches(api.clone(), &string(path), count, &value(pattern)?)
            }
            Step::AwaitEmpty(path) => {
                let path = with_query(&string(path), "limit=1");
                Wait::up_to(TIMEOUT).retry(&format!("an empty {path}"), || {
                    ensure!(api.list(&path)?.is_empty(), "an object is left");
                    Ok(())
                })
            }
            Step::Each(steps) => self.in_parallel(api, steps),
            Step::InTurn(steps) => {
                (0..self.count).try_for_each(|index| self.run(api, steps, index))
            }
            Step::Sh(script) => self.output(script, index).map(drop),
            Step::Measure(_) | Step::Read(_) => {
                bail!("invalid step: expected measure and read only at the top of a row")
            }
        }
    }

    fn in_parallel(&self, api: &Api, steps: &[Step]) -> Result<()> {
        std::thread::scope(|scope| {
            let lanes = (0..CONNECTIONS).map(|first| {
                let mut api = api.clone();
                let mut indexes = (first..self.count).step_by(CONNECTIONS);
                scope.spawn(move || indexes.try_for_each(|index| self.run(&mut api, steps, index)))
            });
            let lanes: Vec<_> = lanes.collect();
            let join = |lane: std::thread::ScopedJoinHandle<'_, _>| {
                (lane.join()).unwrap_or_else(|_| Err(anyhow!("a connection's thread panicked")))
            };
            lanes.into_iter().try_for_each(join)
        })
    }

    fn expand(&self, template: &str, index: usize) -> String {
        template
            .replace("$CORE", "/api/v1/namespaces/$NS")
            .replace("$APPS", "/apis/apps/v1/namespaces/$NS")
            .replace("$NS", &self.namespace)
            .replace("$N", &self.count.to_string())
            .replace("$I", &index.to_string())
    }

    /// What a script prints.
    pub(super) fn output(&self, script: &str, index: usize) -> Result<String> {
        self.shell(UNMEASURED, script, index)
    }

    /// The cost of a plain tool's script.
    pub(super) fn plain(&self, script: &str) -> Result<Cost> {
        let cgroup = self.machine.cgroup().join(PLAIN);
        let before = cgroup_cpu(&cgroup)?;
        let started = Instant::now();
        self.shell(PLAIN, script, 0)?;
        Ok(Cost {
            seconds: started.elapsed().as_secs_f64(),
            cpu: cgroup_cpu(&cgroup)? - before,
        })
    }

    fn shell(&self, cgroup: &str, script: &str, index: usize) -> Result<String> {
        let dir = self.machine.dir();
        let netns = self.site.server().netns().clone();
        // Pipes would stay open for as long as the script's background processes run.
        let [stdout, stderr] =
            ["stdout", "stderr"].map(|stream| dir.join(format!("{stream}-{index}")));
        let status = Host::new(netns, self.machine.cgroup().join(cgroup))
            .command("timeout")
            .args(["--foreground", &TIMEOUT.as_secs().to_string()])
            .args(["bash", "-euo", "pipefail", "-c", script])
            .current_dir(dir)
            .env_clear()
            .env(
                "BASH_ENV",
                table::directory(self.workspace).join("prelude.sh"),
            )
            .env("PATH", Instance::search_path())
            .env("HOME", dir)
            .env("CLIENT_CGROUP", self.machine.cgroup().join(UNMEASURED))
            .env("NS", &self.namespace)
            .env("N", self.count.to_string())
            .env("I", index.to_string())
            .envs(self.site.variables()?)
            .stdin(Stdio::null())
            .stdout(File::create(&stdout)?)
            .stderr(File::create(&stderr)?)
            .status()?;
        let [stdout, stderr] = [stdout, stderr].map(fs::read);
        let stdout = String::from_utf8_lossy(&stdout?).into_owned();
        ensure!(
            status.success(),
            "`{}` failed ({status}):\n{stdout:.2000}{:.2000}",
            script.trim(),
            String::from_utf8_lossy(&stderr?)
        );
        Ok(stdout)
    }
}

/// The path at which an object is created, with `$NS` in it.
fn collection(object: &Value) -> String {
    let version = text(&object["apiVersion"]);
    let root = if version == "v1" { "api" } else { "apis" };
    let kind = text(&object["kind"]).to_lowercase();
    let plural = match kind.strip_suffix('y') {
        Some(stem) => format!("{stem}ies"),
        None if kind.ends_with('s') => format!("{kind}es"),
        None => format!("{kind}s"),
    };
    let is_cluster_scoped = name(object).contains("$NS");
    let scope = if is_cluster_scoped {
        ""
    } else {
        "namespaces/$NS/"
    };
    format!("/{root}/{version}/{scope}{plural}")
}

fn with_query(path: &str, query: &str) -> String {
    let separator = if path.contains('?') { '&' } else { '?' };
    format!("{path}{separator}{query}")
}

fn expect(api: &mut Api, request: &Request, pattern: &Value) -> Result<()> {
    let response = api.json(request)?;
    ensure!(
        matches(&response, pattern),
        "invalid response to {request}: expected {pattern} in {:.2000}",
        response.to_string()
    );
    Ok(())
}

fn await_matches(mut watch: Api, path: &str, count: usize, pattern: &Value) -> Result<()> {
    let query = format!("watch=1&timeoutSeconds={}", TIMEOUT.as_secs() - 1);
    let request = Request::get(with_query(path, &query));
    let started = Instant::now();
    let mut matched = HashSet::new();
    watch.send(&request)?;
    while matched.len() < count {
        let progress = || {
            format!(
                "only {} of {count} in {path} matched {pattern}",
                matched.len()
            )
        };
        let Some(event) = watch.event().with_context(progress)? else {
            // A server also ends a watch that falls behind, or whose resource has changed.
            ensure!(started.elapsed() < TIMEOUT / 2, progress());
            watch.send(&request)?;
            continue;
        };
        if matches(&event["object"], pattern) {
            matched.insert(name(&event["object"]).to_owned());
        }
    }
    Ok(())
}
