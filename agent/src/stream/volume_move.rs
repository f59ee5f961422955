//! Connects a step of a volume's move, which blocks, to its stream. The leader relays stdout to the other node's stdin.

use std::io::{self, Read, Write};
use std::time::Duration;

use bytes::Bytes;
use pintle_kube_types::volume_move::Report;
use pintle_proto::node::stream_frame::Frame;
use pintle_proto::node::{Channel, MoveTarget, StreamFrame};
use pintle_streaming::{Hangup, Outcome, Sender};
use pintle_volumes::local::{Local, MoveFailure};
use tokio::sync::{mpsc, watch};
use tonic::Streaming;

const FRAME_BYTES: usize = 64 << 10;
const FRAMES: usize = 16;
const REPORT_INTERVAL: Duration = Duration::from_millis(200);

struct Input(mpsc::Receiver<Bytes>, Bytes);

impl Read for Input {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.1.is_empty() {
            self.1 = self.0.blocking_recv().unwrap_or_default();
        }
        let length = buffer.len().min(self.1.len());
        buffer[..length].copy_from_slice(&self.1.split_to(length));
        Ok(length)
    }
}

struct Output(mpsc::Sender<Bytes>);

impl Write for Output {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        let data = &data[..data.len().min(FRAME_BYTES)];
        let sent = self.0.blocking_send(Bytes::copy_from_slice(data));
        sent.map(|()| data.len()).map_err(io::Error::other)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

pub(super) async fn serve(
    volumes: &Local,
    target: MoveTarget,
    incoming: &mut Streaming<StreamFrame>,
    sender: &Sender,
) -> Outcome {
    let (stdin, input) = mpsc::channel(FRAMES);
    let (output, mut stdout) = mpsc::channel(FRAMES);
    let (report, mut reports) = watch::channel(Report::default());
    let (input, output) = (
        Box::new(Input(input, Bytes::new())),
        Box::new(Output(output)),
    );
    let step = async { Ok::<_, Hangup>(volumes.serve_move(target, input, output, report).await) };
    let send = async {
        let mut ticks = tokio::time::interval(REPORT_INTERVAL);
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                data = stdout.recv() => match data {
                    Some(data) => sender.data(Channel::Stdout, data).await?,
                    None => return Ok(()),
                },
                _ = ticks.tick() => if reports.has_changed().unwrap_or_default() {
                    send_report(&mut reports, sender).await?;
                },
            }
        }
    };
    let receive = async {
        while let Ok(Some(frame)) = incoming.message().await {
            if let Some(Frame::Data(it)) = frame.frame {
                let _step_ended = stdin.send(it.data).await;
            }
        }
    };
    let result = tokio::select! {
        result = futures_util::future::try_join(step, send) => result,
        () = receive => Err(Hangup),
    };
    match send_report(&mut reports, sender).await.and(result) {
        Ok((Ok(()), ())) => Outcome::Success,
        Ok((Err(MoveFailure::Failed(message)), ())) => Outcome::Internal(message),
        Ok((Err(MoveFailure::Interrupted(message)), ())) => Outcome::NotFound(message),
        Err(hangup) => Outcome::NotFound(hangup.to_string()),
    }
}

async fn send_report(reports: &mut watch::Receiver<Report>, sender: &Sender) -> Result<(), Hangup> {
    let report = reports.borrow_and_update().clone();
    sender
        .data(Channel::Stderr, serde_json::json!(report).to_string())
        .await
}
