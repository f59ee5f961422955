//! Holds a start until the data directory has the state of its machine record.
//!
//! This precedes the log of `--detach` and the choice of an upgrade's binary, which both use that directory.

use std::time::Duration;

use anyhow::Result;
use pintle_control_plane::joined::Joined;
use pintle_upgrade::staged::restart::Mode;

use crate::flags::Instance;
use crate::identity::{Places, Verdict, judge};
use crate::node::RunDir;
use crate::waiting::Waiting;
use crate::{notify, start_flags, units};

/// The state may arrive by a mount, a rename or a restore, and no one notification covers these.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Returns once `pintle up` or `pintle agent` may use the data directory. `joins` says that it has `--join` and a token.
pub(crate) async fn wait(instance: &Instance, joins: bool) -> Result<()> {
    // A unit repeats its flags at every boot, unless `--systemd` has passed them for this start.
    let mut is_manual = !units::is_service() || start_flags::are_pending(&instance.run_dir);
    // An upgrade restarts a node that was running.
    if Mode::current().is_some() || (joins && is_manual) {
        return Ok(());
    }
    let places = Places::of(instance)?;
    if !is_manual && Joined::is_server(&places.data_dir) {
        units::yield_to_server()?;
    }
    if judge(&places, is_manual)? == Verdict::Proceed {
        return Ok(());
    }
    let run_dir = RunDir::take(&instance.run_dir).await?;
    run_dir.sign(&places.data_dir);
    let (waiting, mut reported) = (Waiting::new(&instance.run_dir), None);
    loop {
        match judge(&places, is_manual)? {
            Verdict::Proceed => break,
            Verdict::StartOver => {
                let data_dir = places.data_dir.display();
                eprintln!("warning: the state in {data_dir} was deleted, so this is a first start");
                places.remove()?;
                break;
            }
            Verdict::Wait(check) if reported.as_ref() == Some(&check) => {}
            Verdict::Wait(check) => {
                // The log is not set up yet.
                eprintln!("pintle: {}; {}", check.detail, check.hint);
                let _unheard =
                    notify::send(&format!("STATUS={}; see `pintle status`", check.detail));
                waiting.report(&check);
                reported = Some(check);
            }
        }
        // An operator who repairs the directory may leave it empty for a moment.
        is_manual = false;
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    let _unheard = notify::send("STATUS=starting");
    drop(waiting);
    run_dir.undo();
    Ok(())
}
