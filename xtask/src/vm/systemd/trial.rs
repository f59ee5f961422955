//! The guest joins two other servers, gets the workloads of trial.yaml, and goes through rounds.

use std::path::Path;
use std::time::{Duration, SystemTime};
use std::{fs, thread};

use anyhow::{Context, Result, ensure};
use pintle_lab::{Wait, load};
use serde::Deserialize;

use super::client::Client;
use super::guest::Guest;
use super::image;
use super::invariants::{self, HonestStatus, Identity, Medium, Member, Record};
use super::schedule::{Outage, Resource, Round};
use super::site::{GUEST, Site};
use crate::chaos::timeline::Timeline;

/// For each step of a return, on an idle host. A DHCP client alone may back off for a minute.
const TIMEOUT: Duration = Duration::from_mins(3);
/// How long a boot is watched while a resource is absent.
const ABSENCE: Duration = Duration::from_secs(20);
const SAMPLE_INTERVAL: Duration = Duration::from_secs(3);
const WRITE_INTERVAL: Duration = Duration::from_millis(500);

/// The output of `pintle status`.
#[derive(Default, Deserialize)]
struct Status {
    checks: Vec<Check>,
}

#[derive(Deserialize)]
struct Check {
    name: String,
    health: String,
    detail: String,
}

/// The machine's view of itself, and the client's just after it.
struct Sample {
    is_ok: bool,
    checks: Vec<Check>,
    served: Result<()>,
}

impl Sample {
    fn complaints(&self) -> Vec<&str> {
        let checks = self.checks.iter().filter(|it| it.health != "ok");
        checks.map(|it| it.name.as_str()).collect()
    }
}

pub(super) struct Trial<'a> {
    guest: &'a mut Guest,
    site: &'a mut Site,
    client: Client,
    timeline: Timeline,
    status: HonestStatus,
    /// The timeline gets a sample only if it differs from this one.
    last_sample: String,
}

impl<'a> Trial<'a> {
    pub(super) fn start(
        guest: &'a mut Guest,
        site: &'a mut Site,
        pintle: &Path,
        inputs: &Path,
        seed: u64,
    ) -> Result<Self> {
        let timeline = Timeline::create(seed, &site.logs.join("timeline.log"))?;
        site.start_target()?;
        guest.boot(&[])?;
        timeline.note("booted");
        let server = site.start_cluster(pintle, &inputs.join("images/busybox-1.36.tar"))?;
        let token = |role| server.pintle(&["token", "create", "--role", role]);
        guest.call(&format!(
            "join_cluster {} {} {}",
            server.api_address(),
            token("server")?.trim(),
            token("agent")?.trim()
        ))?;
        server
            .kubectl(r#"patch clusterconfig cluster --type=merge -p {"spec":{"fencing":true}}"#)?;
        server.apply(&fs::read_to_string(inputs.join("trial.yaml"))?)?;
        let admin = server.api()?;
        let client = Client::new(&site.lan, &admin)?;
        Ok(Self {
            guest,
            site,
            client,
            timeline,
            status: HonestStatus::default(),
            last_sample: String::new(),
        })
    }

    /// Runs the rounds, the last checks of the part's script, and a clean shutdown.
    pub(super) fn run(mut self, rounds: &[Round]) -> Result<()> {
        let identity = self.recover()?;
        self.write_everywhere()?;
        let (mut lost, mut failed) = (0, Vec::new());
        for round in rounds {
            self.timeline.note(round);
            match self.round(round, &identity) {
                Ok(count) => lost += count,
                Err(error) => {
                    self.timeline
                        .note(format!("round {} failed: {error:#}", round.number));
                    failed.push(format!("{round}: {error:#}"));
                    self.start_over().with_context(|| failed.join("\n"))?;
                }
            }
        }
        ensure!(failed.is_empty(), "{}", failed.join("\n"));
        // The kernel may write a page back just before one cut, so this is not required of each.
        ensure!(
            lost > 0 || rounds.iter().all(|it| it.outage == Outage::Reboot),
            "no power cut lost an unsynced write, so the cuts proved nothing"
        );
        self.guest.call("last_checks")?;
        self.guest.stop(Outage::Reboot)?;
        self.check_unmounted()
    }

    /// Brings the machine back after a failed round, so that the other rounds still run.
    fn start_over(&mut self) -> Result<()> {
        self.guest.examine();
        self.guest.stop(Outage::PowerCut)?;
        self.boot(&[])?;
        self.recover()?;
        // Otherwise the next reboot would require the unsynced writes that a power cut has already lost.
        self.check_writes().map(drop)
    }

    /// Requires the writes that must survive, and returns the number of the others that were lost.
    fn check_writes(&mut self) -> Result<usize> {
        let found = Wait::default().retry("the records", || self.client.read())?;
        invariants::writes_survive(&mut self.client.records, &found)
    }

    /// Returns the number of unsynced writes that were lost.
    fn round(&mut self, round: &Round, identity: &Identity) -> Result<usize> {
        let late: Vec<_> = round.late.iter().map(|it| it.0).collect();
        if round.absent == Some(Resource::Clock) || late.contains(&Resource::Clock) {
            self.guest.call("delete_saved_time")?;
        }
        self.stop_while_writing(round.outage)?;
        if let Some(resource) = round.absent {
            self.boot(&[resource])?;
            self.watch_without(resource, ABSENCE)?;
            self.watch("status to report the absence", |_, sample| {
                let complaints = sample.complaints();
                match resource {
                    Resource::Clock => ensure!(
                        complaints.contains(&"clock"),
                        "status names only {complaints:?}"
                    ),
                    _ => ensure!(
                        !sample.is_ok && !complaints.is_empty(),
                        "status names no failure"
                    ),
                }
                Ok(())
            })?;
            self.guest.stop(round.outage)?;
        }
        self.boot(&late)?;
        for (index, &(resource, delay)) in round.late.iter().enumerate() {
            if index > 0 {
                self.await_all_but(&late[index..])?;
            }
            self.watch_without(resource, delay)?;
            self.timeline.note(format!("  {resource:?} arrives"));
            match resource {
                Resource::Disk => self.guest.insert_disk()?,
                Resource::Lease => self.site.set_dhcp(true)?,
                Resource::Carrier => self.guest.set_carrier(true)?,
                Resource::Clock => self.site.set_ntp(true),
                Resource::Servers => self.site.set_servers(true)?,
            }
        }
        invariants::same_member(identity, &self.recover()?)?;
        let lost = self.check_writes()?;
        let (number, kept) = (round.number, self.client.records.len());
        self.timeline.note(format!(
            "round {number} passed: {kept} writes kept, {lost} unsynced ones lost"
        ));
        self.write_everywhere()?;
        Ok(lost)
    }

    fn write_everywhere(&mut self) -> Result<()> {
        Medium::ALL.into_iter().try_for_each(|medium| {
            Wait::default().retry("a synced write", || self.client.write(medium, true))
        })
    }

    fn stop_while_writing(&mut self, outage: Outage) -> Result<()> {
        let boot_id = self.guest.run("cat /proc/sys/kernel/random/boot_id")?;
        for medium in Medium::VOLUMES {
            Wait::default().retry("an unsynced write", || self.client.write(medium, false))?;
        }
        let stopped = thread::scope(|scope| {
            let stop = scope.spawn(|| {
                thread::sleep(4 * WRITE_INTERVAL);
                self.guest.stop(outage)
            });
            for medium in Medium::ALL
                .into_iter()
                .cycle()
                .take_while(|_| !stop.is_finished())
            {
                let _unacknowledged = self.client.write(medium, true);
                thread::sleep(WRITE_INTERVAL);
            }
            stop.join()
        });
        stopped.unwrap_or_else(|panic| std::panic::resume_unwind(panic))?;
        self.timeline.note("  the machine is off");
        if outage == Outage::Reboot {
            for record in &mut self.client.records {
                record.must_survive = true;
            }
            // The writer adds these during its grace period.
            self.client
                .records
                .extend(Medium::VOLUMES.map(|medium| Record {
                    medium,
                    name: format!("record-{boot_id}"),
                    must_survive: true,
                }));
            self.check_unmounted()?;
        }
        Ok(())
    }

    fn check_unmounted(&self) -> Result<()> {
        for disk in self
            .guest
            .hardware
            .disks
            .data
            .iter()
            .chain([&self.site.lun()])
        {
            ensure!(
                image::is_clean(disk)?,
                "the shutdown did not unmount {} cleanly",
                disk.display()
            );
        }
        Ok(())
    }

    /// Returns once systemd has started Pintle, and the machine has all but the missing resources.
    fn boot(&mut self, missing: &[Resource]) -> Result<()> {
        self.site.set_dhcp(!missing.contains(&Resource::Lease))?;
        self.site.set_ntp(!missing.contains(&Resource::Clock));
        self.site
            .set_servers(!missing.contains(&Resource::Servers))?;
        self.guest.boot(missing)?;
        self.await_all_but(missing)?;
        self.timeline.note(format!("  booted, missing {missing:?}"));
        self.last_sample.clear();
        self.status = HonestStatus::default();
        Ok(())
    }

    fn await_all_but(&mut self, missing: &[Resource]) -> Result<()> {
        self.guest
            .call(&format!("await_boot '{missing:?}'"))
            .map(drop)
    }

    /// Samples for at least `length`, and confirms that the guest really lacks the resource.
    fn watch_without(&mut self, resource: Resource, length: Duration) -> Result<()> {
        let end = self.timeline.now() + length;
        let served = self.watch("the end of the delay", |trial, sample| {
            ensure!(
                trial.timeline.now() >= end && !trial.status.is_in_doubt(),
                "timed out"
            );
            Ok(sample.served)
        })?;
        let is_missing = match resource {
            Resource::Disk => {
                let listeners = self.guest.run("ss -Hltn sport 6443 or sport 2380")?;
                ensure!(
                    listeners.is_empty(),
                    "a server runs without its disk: {listeners}"
                );
                !self.guest.try_run("mountpoint /var/lib/pintle")?.0
            }
            Resource::Lease => self
                .guest
                .run(&format!("ip address show to {GUEST}"))?
                .is_empty(),
            Resource::Carrier => self.carrier_ups()? == 0,
            Resource::Clock => !self.has_right_time()?,
            Resource::Servers => served.is_err(),
        };
        ensure!(is_missing, "failed to withhold {resource:?} from the guest");
        Ok(())
    }

    /// Waits until the machine has all its duties again, without an administrator.
    fn recover(&mut self) -> Result<Identity> {
        self.watch("the machine to serve", |trial, sample| {
            ensure!(sample.is_ok, "status fails: {:?}", sample.complaints());
            sample.served?;
            trial.client.request_pods()?;
            let fencing = sample.checks.iter().find(|it| it.name == "fencing");
            let fencing = &fencing.context("status has no check of fencing")?.detail;
            let watchdog = trial.guest.run("cat /sys/module/ipmi_watchdog/refcnt")?;
            ensure!(
                fencing.starts_with("armed, timeout") && watchdog != "0",
                "the IPMI watchdog is not in use: {fencing}"
            );
            ensure!(trial.has_right_time()?, "the clock is wrong");
            let members: Vec<Member> =
                serde_json::from_str(&trial.guest.run("pintle member list -o json")?)?;
            ensure!(
                members.iter().all(|it| it.voter),
                "not all members vote: {members:?}"
            );
            Ok(Identity {
                cluster_uid: trial.client.uid("/api/v1/namespaces/kube-system")?,
                node_uid: trial.client.uid("/api/v1/nodes/vm")?,
                members,
            })
        })
    }

    /// Samples until `goal` succeeds. A violated invariant ends the wait at once.
    fn watch<T>(
        &mut self,
        what: &str,
        mut goal: impl FnMut(&mut Self, Sample) -> Result<T>,
    ) -> Result<T> {
        let wait = Wait::up_to(TIMEOUT)
            .longer_under_load()
            .every(SAMPLE_INTERVAL);
        wait.retry(what, || match self.sample() {
            Ok(sample) => goal(self, sample).map(Ok),
            Err(violation) => Ok(Err(violation)),
        })?
    }

    fn sample(&mut self) -> Result<Sample> {
        let (is_ok, output) = self.guest.try_run("pintle status -o json 2>/dev/null")?;
        // An instance that is not running yet yields no JSON.
        let Status { checks } = if output.is_empty() {
            Status::default()
        } else {
            serde_json::from_str(&output)?
        };
        let sample = Sample {
            is_ok,
            checks,
            served: self.client.request_node(),
        };
        let status = if is_ok { "is ok" } else { "fails" };
        let client = sample
            .served
            .as_ref()
            .map_or_else(|error| format!("{error:#}"), |()| "served".to_owned());
        let text = format!(
            "    status {status} {:?}; client: {client:.120}",
            sample.complaints()
        );
        if text != self.last_sample {
            self.timeline.note(&text);
            self.last_sample = text;
        }
        invariants::link_never_reset(self.carrier_ups()?)?;
        let grace = load::allow(HonestStatus::GRACE);
        self.status
            .observe(self.timeline.now(), is_ok, sample.served.is_ok(), grace)?;
        Ok(sample)
    }

    fn carrier_ups(&mut self) -> Result<u32> {
        Ok(self
            .guest
            .run("echo $(</sys/class/net/eno1/carrier_up_count)")?
            .parse()?)
    }

    fn has_right_time(&mut self) -> Result<bool> {
        let time = Duration::from_secs(self.guest.run("echo $EPOCHSECONDS")?.parse()?);
        Ok(SystemTime::UNIX_EPOCH.elapsed()?.abs_diff(time) < Duration::from_mins(1))
    }
}
