//! Deadlines and estimates on a paused clock.

use std::future::pending;
use std::pin::pin;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};
use tokio::time::{Instant, advance, sleep};

use crate::{Latency, Metered, Progress, Stalled, timeout};

const SECOND: Duration = Duration::from_secs(1);

#[tokio::test(start_paused = true)]
async fn a_transfer_outlasts_its_limit_until_the_bytes_stop() {
    let (ours, mut theirs) = duplex(1);
    let progress = Progress::default();
    let mut ours = Metered::new(ours, progress.clone());
    let began = Instant::now();
    let trickle = async {
        for _ in 0..100 {
            sleep(SECOND * 3).await;
            theirs.write_all(b"x").await.unwrap();
        }
    };
    let mut received = Vec::new();
    let receive = progress.timeout(SECOND * 4, ours.read_to_end(&mut received));
    let ((), outcome) = tokio::join!(trickle, receive);
    assert_eq!(outcome.unwrap_err(), Stalled(SECOND * 4));
    assert_eq!(received.len(), 100);
    assert!((304..=305).contains(&began.elapsed().as_secs()));
}

#[tokio::test(start_paused = true)]
async fn writes_are_no_progress() {
    let (ours, _theirs) = duplex(64);
    let progress = Progress::default();
    let mut ours = Metered::new(ours, progress.clone());
    ours.write_all(b"x").await.unwrap();
    assert_eq!(progress.steps(), 0);
}

#[tokio::test(start_paused = true)]
async fn a_pause_uses_up_a_quarter_of_the_limit() {
    let mut waiting = pin!(timeout(SECOND * 8, pending::<()>()));
    assert!(tokio::time::timeout(SECOND, &mut waiting).await.is_err());
    advance(SECOND * 600).await;
    let resumed = Instant::now();
    assert_eq!(waiting.await, Err(Stalled(SECOND * 8)));
    assert_eq!(resumed.elapsed(), SECOND * 6);
}

#[tokio::test(start_paused = true)]
async fn a_timeout_rises_at_once_and_decays_to_its_floor() {
    let latency = Latency::new(SECOND * 10);
    let limit = || latency.timeout(SECOND, SECOND * 20);
    assert_eq!(limit(), SECOND);
    latency.record(SECOND * 4);
    latency.record(SECOND);
    assert_eq!(limit(), SECOND * 12);
    advance(SECOND * 10).await;
    assert_eq!(limit(), SECOND * 6);
    latency.record(Duration::MAX);
    assert_eq!(limit(), SECOND * 20);
    advance(SECOND * 1000).await;
    assert_eq!(limit(), SECOND);
}
