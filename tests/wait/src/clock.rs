//! A virtual clock for tests whose work is not all on tokio's thread.
//!
//! tokio's paused clock jumps to the next timer as soon as its own thread is idle, so a timeout expires while the store's
//! thread or an etcd works on the request. This clock stands still while any thread runs, or waits for a CPU or a disk.
//! Work therefore takes no time, however busy the host is. The clock is never faster than the real one, which the timers
//! of other threads follow.

use std::fs;
use std::path::Path;
use std::time::Duration;

const TICK: Duration = Duration::from_millis(7);

/// From now on, tokio's clock advances only while this process and those in `others` are idle. The test needs a
/// `current_thread` runtime, and `pintle_needs::own_process`.
pub fn count_only_idle_time(others: &[u32]) {
    tokio::time::pause();
    let processes = [&[std::process::id()], others].concat();
    let (sender, mut ticks) = tokio::sync::mpsc::unbounded_channel();
    tokio::spawn(async move {
        while ticks.recv().await.is_some() {
            tokio::time::advance(TICK).await;
        }
    });
    // tokio does not advance the clock by itself while a blocking task runs. This one ends with the runtime.
    tokio::task::spawn_blocking(move || {
        let own = fs::canonicalize("/proc/thread-self").expect("/proc is mounted");
        while !sender.is_closed() {
            std::thread::sleep(TICK);
            if processes.iter().all(|pid| is_idle(*pid, &own)) {
                let _ended = sender.send(());
            }
        }
    });
}

/// A thread or a process that has ended is idle.
fn is_idle(pid: u32, except: &Path) -> bool {
    let threads = fs::read_dir(format!("/proc/{pid}/task")).into_iter();
    let threads = threads.flatten().flatten().map(|it| it.path());
    !threads.filter(|it| it != except).any(|thread| {
        let stat = fs::read_to_string(thread.join("stat")).unwrap_or_default();
        stat.rsplit_once(") ")
            .is_some_and(|(_, state)| state.starts_with(['R', 'D']))
    })
}

#[tokio::test]
async fn a_timeout_outlasts_the_work_of_another_thread_and_then_expires() {
    if !pintle_needs::own_process() {
        return;
    }
    count_only_idle_time(&[]);
    let (done, result) = tokio::sync::oneshot::channel();
    std::thread::spawn(move || {
        let started = std::time::Instant::now();
        while started.elapsed() < 30 * TICK {}
        done.send(())
    });
    assert_eq!(tokio::time::timeout(10 * TICK, result).await, Ok(Ok(())));
    let never = std::future::pending::<()>();
    assert!(tokio::time::timeout(10 * TICK, never).await.is_err());
}
