//! Three servers that are slow and not dead: slow disks, distance, narrow links and CPU pauses.

use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use pintle_lab::{Api, Lan, Machine, Nic, Pressure, PressureGuard, Wait};
use serde_json::json;

use crate::drama::leader;
use crate::harness::node::{Node, Start as _, cluster, lan};

const fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

struct Cluster {
    servers: Vec<Node>,
    /// No pressure reaches it.
    client: Machine,
    lan: Lan,
}

impl Cluster {
    fn start() -> Option<Self> {
        let lan = lan()?;
        let servers = cluster(&lan).servers(3).each(|node| {
            node.machine.set_sync_delay(Duration::ZERO);
            Ok(())
        });
        let servers = servers.up_all();
        let client = Machine::on(&lan, "client", [Nic::new(0, 100)]).unwrap();
        Some(Self {
            servers,
            client,
            lan,
        })
    }

    /// To all servers.
    fn apply(&self, pressure: Pressure) -> PressureGuard {
        println!("{pressure}");
        let machines: Vec<_> = self.servers.iter().map(Node::machine).collect();
        pressure.apply(&self.lan, &machines, &[]).unwrap()
    }

    fn api(&self, server: usize) -> Result<Api> {
        let address = ([198, 18, 0, u8::try_from(server)? + 1], 6443);
        Ok(Api::new(&self.servers[0].path("kubeconfig"), address)?.within(self.client.netns()))
    }

    fn try_write(&self, server: usize, size: usize) -> Result<()> {
        let mut random = 1_u32;
        let letters = std::iter::repeat_with(|| {
            random = random.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
            char::from(b'a' + random.to_be_bytes()[0] % 26)
        });
        let value: String = letters.take(size).collect();
        let object = json!({"metadata": {"generateName": "write-"}, "data": {"value": value}});
        self.api(server)?
            .create("/api/v1/namespaces/default/configmaps", &object)?;
        Ok(())
    }

    /// Waits for a write through each server that runs.
    fn write(&self, size: usize) {
        for (at, server) in self.servers.iter().enumerate() {
            if server.is_running() {
                let what = format!("a write through {}", server.name());
                Wait::default()
                    .retry(&what, || self.try_write(at, size))
                    .unwrap();
            }
        }
    }

    fn write_for(&self, time: Duration) {
        let started = Instant::now();
        while started.elapsed() < time {
            self.write(1);
            sleep(ms(200));
        }
    }

    fn term(&self) -> u64 {
        let term = |server| {
            let metrics = self.api(server)?.text("/metrics")?;
            let term = metrics
                .lines()
                .find_map(|it| it.strip_prefix("store_term "));
            Ok(term.context("no term")?.parse::<u64>()?)
        };
        let terms = (0..3).map(|at| Wait::default().retry("the term", || term(at)).unwrap());
        terms.max().unwrap()
    }

    /// Disks of 160 ms take 600 ms for two seconds, in which they have something to sync.
    fn hiccup(&self) {
        self.write(1);
        let set = |delay| {
            self.servers
                .iter()
                .for_each(|it| it.machine().set_sync_delay(delay));
        };
        set(ms(600));
        std::thread::scope(|scope| {
            scope.spawn(|| drop(self.try_write(0, 1)));
            sleep(ms(2000));
            set(ms(160));
        });
        self.write(1);
    }

    fn fail_over(&mut self) {
        let old = leader(&self.servers, None);
        self.servers[old].lose_power();
        self.write(1);
    }
}

/// Under pressure from a healthy start, the servers write, and replace their leader.
fn works_under(pressure: Pressure, size: usize) {
    let Some(mut cluster) = Cluster::start() else {
        return;
    };
    let _slow = cluster.apply(pressure);
    cluster.write_for(ms(8000));
    cluster.write(size);
    cluster.fail_over();
}

#[test]
fn slow_servers_write_and_fail_over() {
    let Some(mut cluster) = Cluster::start() else {
        return;
    };
    let slow = cluster.apply(Pressure::Sync(ms(160)));
    cluster.hiccup();
    drop(slow);
    let pauses = cluster.apply(Pressure::Pauses(ms(500)));
    cluster.write_for(ms(2500));
    drop(pauses);
    let _distant = cluster.apply(Pressure::Delay(ms(140)));
    cluster.write(1);
    cluster.fail_over();
}

#[test]
#[ignore = "full: three slow spells"]
fn slow_disks_outlast_hiccups_and_elect_a_leader() {
    let Some(mut cluster) = Cluster::start() else {
        return;
    };
    let _slow = cluster.apply(Pressure::Sync(ms(160)));
    for _ in 0..3 {
        cluster.hiccup();
    }
    cluster.fail_over();
}

#[test]
#[ignore = "full: a cluster of its own"]
fn distant_servers_fail_over() {
    works_under(Pressure::Delay(ms(140)), 1);
}

#[test]
#[ignore = "full: depends on real time"]
fn pauses_of_half_a_second_cause_no_election() {
    let Some(cluster) = Cluster::start() else {
        return;
    };
    cluster.write(1);
    let term = cluster.term();
    let pauses = cluster.apply(Pressure::Pauses(ms(500)));
    cluster.write_for(ms(15_000));
    drop(pauses);
    assert_eq!(cluster.term(), term);
}

#[test]
#[ignore = "full: each write takes seconds"]
fn servers_work_at_two_seconds_per_sync() {
    works_under(Pressure::Sync(ms(2000)), 1);
}

#[test]
#[ignore = "full: each write takes seconds"]
fn servers_work_at_a_round_trip_of_one_second() {
    works_under(Pressure::Delay(ms(1000)), 100_000);
}

#[test]
#[ignore = "full: each write takes seconds"]
fn servers_work_at_one_megabit_per_second() {
    works_under(Pressure::Bandwidth(1000), 500_000);
}
