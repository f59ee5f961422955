//! Ordering of packets against the judge's threads: a barrier, and a race.

use std::net::UdpSocket;
use std::sync::atomic::{AtomicU8, Ordering};
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result};
use nix::sched::{CpuSet, sched_getaffinity, sched_setaffinity};
use nix::unistd::Pid;

/// More than the virtual links that a packet and its reply cross.
const HOPS: usize = 12;

/// Returns once the packets that this thread has sent are delivered or dropped. Each virtual link puts a packet at the end
/// of the CPU's backlog queue, so it advances by at least one link while a loopback datagram passes that queue.
pub(super) fn barrier() -> Result<()> {
    let socket = UdpSocket::bind("127.0.0.1:0")?;
    socket.connect(socket.local_addr()?)?;
    socket.set_read_timeout(Some(Duration::from_mins(1)))?;
    for _ in 0..HOPS {
        socket.send(&[0])?;
        socket
            .recv(&mut [0])
            .context("failed to pass the backlog queue")?;
    }
    Ok(())
}

/// Runs `work(0)` and `work(1)` at the same instant, on two CPUs if there are two.
pub(super) fn race<T: Send>(work: impl Fn(usize) -> T + Sync) -> Result<[T; 2]> {
    let allowed = sched_getaffinity(Pid::from_raw(0))?;
    let ready = AtomicU8::new(0);
    let run = |index: usize| {
        let cpus = (0..CpuSet::count()).filter(|it| allowed.is_set(*it) == Ok(true));
        let mut own = CpuSet::new();
        let pinned = own
            .set(cpus.cycle().nth(index).unwrap_or(0))
            .and_then(|()| sched_setaffinity(Pid::from_raw(0), &own));
        ready.fetch_add(1, Ordering::SeqCst);
        while ready.load(Ordering::SeqCst) < 2 {
            std::hint::spin_loop();
        }
        pinned?;
        let result = work(index);
        barrier().map(|()| result)
    };
    let [one, other] = thread::scope(|scope| {
        let threads = [0, 1].map(|index| scope.spawn(move || run(index)));
        threads.map(|it| {
            it.join()
                .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        })
    });
    Ok([one?, other?])
}
