//! The seats and queues of all priority levels: a state machine without clock, lock or task.
//!
//! A level may always use its nominal seats. Beyond them it borrows seats that others lend and are not
//! using. An owner never waits for a borrower, so the total exceeds the server's limit until those finish.
//!
//! Within a level, each flow is dealt a hand of queues and joins the shortest (shuffle sharding). The queue
//! that has received the least seat time goes next (start-time fair queuing).
//!
//! Seats are leased. When they are needed, a request that has held them for longer loses them and goes on
//! as *overdue*: it waits for a stalled client, a webhook or an upstream server. This is also what lets a
//! webhook call back at the level of the requests that wait for it.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

#[cfg(test)]
mod tests;

/// A flow with this many overdue requests is refused further ones.
const MAX_OVERDUE: u32 = 256;
/// What a queue is charged per seat when a request starts. Time beyond it is charged at the end.
const MIN_CHARGE: Duration = Duration::from_millis(1);

/// What a level does with a request that finds no seats.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Overflow {
    /// Serves it anyway.
    Exempt,
    Reject,
    Queue {
        queues: u32,
        hand_size: u32,
        length_limit: usize,
    },
}

/// The limits of one level, in seats.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Limits {
    pub(super) nominal: u32,
    pub(super) lendable: u32,
    pub(super) borrowable: u32,
    pub(super) overflow: Overflow,
}

/// Why a request was not served.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Rejection {
    ConcurrencyLimit,
    QueueFull,
    TimeOut,
    Cancelled,
}

/// A request that is queued, executing or overdue. It must be passed to [`QueueSet::finish`] once.
#[derive(Debug, Clone, Copy)]
pub(super) struct Ticket {
    /// Increases with the time of arrival.
    pub(super) id: u64,
    flow: u64,
    /// `None` if it was dispatched on arrival.
    queue: Option<u32>,
}

/// `W` identifies a queued request to the caller, which finds it in [`ready`](Self::ready) when it is dispatched.
pub(super) struct QueueSet<W> {
    levels: BTreeMap<Arc<str>, Level<W>>,
    pub(super) ready: Vec<W>,
    lease: Duration,
    /// No lease ends before then.
    next_expiry: Option<Instant>,
    waiting: usize,
    next_id: u64,
}

struct Level<W> {
    limits: Limits,
    /// Deleted; it stays until its requests have finished.
    is_retired: bool,
    in_use: u32,
    waiting: usize,
    executing: BTreeMap<u64, Executing>,
    /// By flow.
    overdue: HashMap<u64, u32>,
    /// Only those with a waiting or executing request.
    queues: BTreeMap<u32, Queue<W>>,
    /// The service, in seat-microseconds, at which an idle queue rejoins.
    virtual_time: u64,
}

struct Executing {
    ticket: Ticket,
    seats: u32,
    since: Instant,
}

struct Queue<W> {
    waiting: VecDeque<(Ticket, u32, W)>,
    executing: usize,
    service: u64,
}

impl<W> QueueSet<W> {
    pub(super) fn new(lease: Duration) -> Self {
        Self {
            levels: BTreeMap::new(),
            ready: Vec::new(),
            lease,
            next_expiry: None,
            waiting: 0,
            next_id: 0,
        }
    }

    pub(super) fn lease(&self) -> Duration {
        self.lease
    }

    pub(super) fn set_lease(&mut self, lease: Duration) {
        (self.lease, self.next_expiry) = (lease, None);
    }

    /// Replaces the levels. Requests stay where they are.
    pub(super) fn configure(
        &mut self,
        levels: impl IntoIterator<Item = (Arc<str>, Limits)>,
        now: Instant,
    ) {
        for level in self.levels.values_mut() {
            level.is_retired = true;
            level.limits.lendable = 0;
        }
        for (name, limits) in levels {
            let level = self
                .levels
                .entry(name)
                .or_insert_with(|| Level::new(limits));
            (level.limits, level.is_retired) = (limits, false);
        }
        self.levels.retain(|_, level| !level.is_gone());
        self.dispatch(now);
    }

    /// Dispatches a request, or else queues it with the result of `waiter`.
    pub(super) fn arrive(
        &mut self,
        name: &str,
        flow: u64,
        seats: u32,
        now: Instant,
        waiter: impl FnOnce() -> W,
    ) -> Result<Ticket, Rejection> {
        let can_start = |set: &Self| {
            let level = set.levels.get(name);
            level.is_some_and(|level| level.waiting == 0 && set.fits(level, seats))
        };
        let starts = can_start(self) || {
            self.expire(now);
            can_start(self)
        };
        let level = self.levels.get_mut(name);
        let level = level.ok_or(Rejection::ConcurrencyLimit)?;
        if level
            .overdue
            .get(&flow)
            .is_some_and(|count| *count >= MAX_OVERDUE)
        {
            return Err(Rejection::ConcurrencyLimit);
        }
        self.next_id += 1;
        let (id, queue) = (self.next_id, None);
        let mut ticket = Ticket { id, flow, queue };
        if starts {
            level.start(ticket, seats, now);
        } else {
            level.enqueue(&mut ticket, seats, waiter)?;
            self.waiting += 1;
            self.dispatch(now);
        }
        Ok(ticket)
    }

    /// Ends a request, in whichever state it is.
    pub(super) fn finish(&mut self, name: &str, ticket: Ticket, now: Instant) {
        let Some(level) = self.levels.get_mut(name) else {
            return;
        };
        if level.release(ticket.id, now).is_none() {
            if level.dequeue(ticket) {
                self.waiting -= 1;
            } else if let Some(count) = level.overdue.remove(&ticket.flow).filter(|it| *it > 1) {
                level.overdue.insert(ticket.flow, count - 1);
            }
        }
        if level.is_gone() {
            self.levels.remove(name);
        }
        self.dispatch(now);
    }

    /// Takes back the seats whose lease has ended. Queued requests must call it from time to time.
    pub(super) fn expire(&mut self, now: Instant) {
        if self.next_expiry.is_some_and(|next| now < next) {
            return;
        }
        let mut oldest = now;
        let levels = self.levels.values_mut();
        for level in levels.filter(|level| level.limits.overflow != Overflow::Exempt) {
            let mut expired = Vec::new();
            for (id, request) in &level.executing {
                if now.duration_since(request.since) >= self.lease {
                    expired.push(*id);
                } else {
                    oldest = oldest.min(request.since);
                }
            }
            for id in expired {
                if let Some(ticket) = level.release(id, now) {
                    *level.overdue.entry(ticket.flow).or_default() += 1;
                }
            }
        }
        self.next_expiry = Some(oldest + self.lease);
        self.dispatch(now);
    }

    /// The seats that a level could use now, including those that it is using.
    pub(super) fn current_limit(&self, name: &str) -> u32 {
        self.levels.get(name).map_or(0, |level| self.limit(level))
    }

    fn limit(&self, level: &Level<W>) -> u32 {
        let (mut lent, mut borrowed) = (0u32, 0);
        for other in self.levels.values() {
            let limits = &other.limits;
            if std::ptr::eq(other, level) {
                continue;
            }
            if other.waiting == 0 {
                let idle = limits.nominal.saturating_sub(other.in_use);
                lent += limits.lendable.min(idle);
            }
            if limits.overflow != Overflow::Exempt {
                borrowed += other.in_use.saturating_sub(limits.nominal);
            }
        }
        let limits = &level.limits;
        limits.nominal + limits.borrowable.min(lent.saturating_sub(borrowed))
    }

    fn fits(&self, level: &Level<W>, seats: u32) -> bool {
        let (limits, wanted) = (&level.limits, level.in_use + seats);
        wanted <= limits.nominal
            || limits.overflow == Overflow::Exempt
            // A request that is wider than its level runs alone; a queuing level without seats serves none.
            || (level.in_use == 0 && (limits.nominal > 0 || limits.overflow == Overflow::Reject))
            || wanted <= self.limit(level)
    }

    /// Starts queued requests while they fit, first at the level that uses the least of its share.
    fn dispatch(&mut self, now: Instant) {
        while self.waiting > 0 {
            let candidates = self.levels.iter().filter_map(|(name, level)| {
                let (queue, seats) = level.next()?;
                let load = (u64::from(level.in_use) << 16) / u64::from(level.limits.nominal.max(1));
                self.fits(level, seats).then_some((load, name, queue))
            });
            let Some((_, name, queue)) = candidates.min() else {
                return;
            };
            let name = name.clone();
            let level = self.levels.get_mut(&name);
            self.ready
                .extend(level.and_then(|level| level.start_queued(queue, now)));
            self.waiting -= 1;
        }
    }
}

impl<W> Level<W> {
    fn new(limits: Limits) -> Self {
        Self {
            limits,
            is_retired: false,
            in_use: 0,
            waiting: 0,
            executing: BTreeMap::new(),
            overdue: HashMap::new(),
            queues: BTreeMap::new(),
            virtual_time: 0,
        }
    }

    fn is_gone(&self) -> bool {
        self.is_retired && self.waiting == 0 && self.in_use == 0 && self.overdue.is_empty()
    }

    fn start(&mut self, ticket: Ticket, seats: u32, since: Instant) {
        self.in_use += seats;
        self.executing.insert(
            ticket.id,
            Executing {
                ticket,
                seats,
                since,
            },
        );
    }

    fn enqueue(
        &mut self,
        ticket: &mut Ticket,
        seats: u32,
        waiter: impl FnOnce() -> W,
    ) -> Result<(), Rejection> {
        let Overflow::Queue {
            queues,
            hand_size,
            length_limit,
        } = self.limits.overflow
        else {
            return Err(Rejection::ConcurrencyLimit);
        };
        let loads = hand(ticket.flow, queues, hand_size)
            .into_iter()
            .map(|index| {
                let queue = self.queues.get(&index);
                let (waiting, executing) =
                    queue.map_or((0, 0), |it| (it.waiting.len(), it.executing));
                (waiting, executing, index)
            });
        let shortest = loads.min().filter(|(waiting, ..)| *waiting < length_limit);
        let (.., index) = shortest.ok_or(Rejection::QueueFull)?;
        let queue = self.queues.entry(index).or_insert_with(|| Queue {
            waiting: VecDeque::new(),
            executing: 0,
            service: 0,
        });
        if queue.waiting.is_empty() {
            queue.service = queue.service.max(self.virtual_time);
        }
        ticket.queue = Some(index);
        queue.waiting.push_back((*ticket, seats, waiter()));
        self.waiting += 1;
        Ok(())
    }

    /// The queue whose turn it is, and the seats of its first request.
    fn next(&self) -> Option<(u32, u32)> {
        let heads = self.queues.iter().filter_map(|(index, queue)| {
            let (ticket, seats, _) = queue.waiting.front()?;
            Some((queue.service, ticket.id, *index, *seats))
        });
        heads.min().map(|(.., index, seats)| (index, seats))
    }

    fn start_queued(&mut self, index: u32, now: Instant) -> Option<W> {
        let backlogged = self.queues.values().filter(|it| !it.waiting.is_empty());
        let backlogged = backlogged.count() as u64;
        let queue = self.queues.get_mut(&index)?;
        let (ticket, seats, waiter) = queue.waiting.pop_front()?;
        let charge = charge(seats, MIN_CHARGE);
        // It also advances while only new queues are served, which would otherwise starve the others.
        self.virtual_time = queue
            .service
            .max(self.virtual_time + charge.div_ceil(backlogged));
        queue.service += charge;
        queue.executing += 1;
        self.waiting -= 1;
        self.start(ticket, seats, now);
        Some(waiter)
    }

    /// Frees the seats of a request, if it is executing.
    fn release(&mut self, id: u64, now: Instant) -> Option<Ticket> {
        let Executing {
            ticket,
            seats,
            since,
        } = self.executing.remove(&id)?;
        self.in_use -= seats;
        self.change_queue(ticket, |queue| {
            queue.executing -= 1;
            queue.service += charge(seats, now.duration_since(since).saturating_sub(MIN_CHARGE));
        });
        Some(ticket)
    }

    /// Removes a request from its queue; false if it is not waiting.
    fn dequeue(&mut self, ticket: Ticket) -> bool {
        let mut found = false;
        self.change_queue(ticket, |queue| {
            let position = queue.waiting.binary_search_by_key(&ticket.id, |it| it.0.id);
            found = position.is_ok_and(|position| queue.waiting.remove(position).is_some());
        });
        self.waiting -= usize::from(found);
        found
    }

    fn change_queue(&mut self, ticket: Ticket, change: impl FnOnce(&mut Queue<W>)) {
        if let Some(index) = ticket.queue
            && let Some(queue) = self.queues.get_mut(&index)
        {
            change(queue);
            if queue.waiting.is_empty() && queue.executing == 0 {
                self.queues.remove(&index);
            }
        }
    }
}

fn charge(seats: u32, time: Duration) -> u64 {
    u64::from(seats) * u64::from(u32::try_from(time.as_micros()).unwrap_or(u32::MAX))
}

/// `size` different queues, in order, chosen by the digits of a flow's hash.
fn hand(mut hash: u64, queues: u32, size: u32) -> Vec<u32> {
    let mut hand = Vec::new();
    for left in (1..=u64::from(queues)).rev().take(size as usize) {
        let mut queue = u32::try_from(hash % left).unwrap_or_default();
        hash /= left;
        let mut position = 0;
        while hand.get(position).is_some_and(|dealt| *dealt <= queue) {
            queue += 1;
            position += 1;
        }
        hand.insert(position, queue);
    }
    hand
}
