//! Runs slow, repeated work on a thread with normal priority, and spaces the runs by their cost.
//!
//! The owner asks whether the job is due, starts a run with the data that it needs, and later
//! collects the output. None of that blocks.
//!
//! Every run ends. One that panics is reported like any [recovered](panics::recover) panic, ends
//! without an output, and is followed by the usual pause.

use std::sync::mpsc;
use std::time::Duration;

use onemac_core::time::Time;
use tokio::sync::oneshot::{self, error::TryRecvError};

use super::error::Result;
use super::{clock, panics, runtime};

/// The pause between the end of one run and the start of the next.
#[derive(Clone, Copy, Debug)]
pub struct Pace {
    pub min_pause: Duration,
    /// The pause as a multiple of the last run's CPU time. 100 limits a job to about 1 % of a CPU.
    pub cpu_factor: u32,
}

/// A run that has ended.
#[derive(Debug)]
pub struct Run<T> {
    pub started_at: Time,
    /// `None` if the work has panicked, or no thread could be started for it.
    pub output: Option<T>,
}

/// A job whose runs each produce a `T`. They share a `State`, such as an open socket, which is reset
/// after a panic. The job's thread ends when this is dropped.
pub struct PacedJob<T, State = ()> {
    /// The thread's name, which the warning about a panic shows.
    name: &'static str,
    thread: Option<mpsc::Sender<Task<State>>>,
    running: Option<oneshot::Receiver<Outcome<T>>>,
    finished_at: Option<Time>,
    cpu_time: Duration,
}

type Task<State> = Box<dyn FnOnce(&mut State) + Send>;

struct Outcome<T> {
    run: Run<T>,
    cpu_time: Duration,
}

impl<T: Send + 'static, State: Default + 'static> PacedJob<T, State> {
    /// Creates a job that is due at once. It has no thread until its first run.
    pub fn new(name: &'static str) -> Self {
        PacedJob {
            name,
            thread: None,
            running: None,
            finished_at: None,
            cpu_time: Duration::ZERO,
        }
    }

    /// Starts the thread now, for a job that must also work when the system has none to spare.
    pub fn with_thread(mut self) -> Result<Self> {
        self.thread = Some(spawn(self.name)?);
        Ok(self)
    }

    pub fn is_running(&self) -> bool {
        self.running.is_some()
    }

    /// Returns whether no run is in progress, and the pause after the last one is over.
    pub fn is_due(&self, now: Time, pace: Pace) -> bool {
        !self.is_running() && now >= self.pause_end(pace)
    }

    /// Returns when the pause after the last finished run ends.
    pub fn pause_end(&self, pace: Pace) -> Time {
        let pause = pace.min_pause.max(self.cpu_time * pace.cpu_factor);
        self.finished_at.map_or(Time::default(), |at| at + pause)
    }

    /// Returns the last run's CPU time. On a busy host, that is far less than its duration.
    pub fn cpu_time(&self) -> Duration {
        self.cpu_time
    }

    /// Starts a run. Call this only while none is in progress.
    pub fn start(&mut self, work: impl FnOnce(&mut State) -> T + Send + 'static) {
        debug_assert!(!self.is_running());
        let (done, outcome) = oneshot::channel();
        self.running = Some(outcome);

        // Without a thread, `done` is dropped, which ends the run.
        if let Some(thread) = self.ensure_thread() {
            let _ = thread.send(Box::new(move |state| {
                let _ = done.send(run_measured(work, state));
            }));
        }
    }

    /// Waits for the run to end, or for ever if none is in progress. This is safe to cancel.
    pub async fn finished(&mut self) -> Run<T> {
        let Some(running) = &mut self.running else {
            return std::future::pending().await;
        };
        let outcome = running.await.ok();
        self.finish(outcome)
    }

    /// Returns the run if it has ended.
    pub fn take_finished(&mut self) -> Option<Run<T>> {
        match self.running.as_mut()?.try_recv() {
            Err(TryRecvError::Empty) => None,
            outcome => Some(self.finish(outcome.ok())),
        }
    }

    fn finish(&mut self, outcome: Option<Outcome<T>>) -> Run<T> {
        let now = clock::now();
        self.running = None;
        self.finished_at = Some(now);

        let Some(Outcome { run, cpu_time }) = outcome else {
            return Run {
                started_at: now,
                output: None,
            };
        };
        self.cpu_time = cpu_time;
        run
    }

    fn ensure_thread(&mut self) -> Option<&mpsc::Sender<Task<State>>> {
        if self.thread.is_none() {
            let spawned = spawn(self.name);
            self.thread = spawned.inspect_err(|error| tracing::warn!("{error}")).ok();
        }
        self.thread.as_ref()
    }
}

fn spawn<State: Default + 'static>(name: &'static str) -> Result<mpsc::Sender<Task<State>>> {
    let (sender, tasks) = mpsc::channel::<Task<State>>();
    runtime::thread(name, move || {
        let mut state = State::default();
        for task in tasks {
            task(&mut state);
        }
    })?;
    Ok(sender)
}

fn run_measured<T, State: Default>(
    work: impl FnOnce(&mut State) -> T,
    state: &mut State,
) -> Outcome<T> {
    let started_at = clock::now();
    let cpu_time_before = clock::thread_cpu_time();

    let output = panics::recover(|| work(state));
    if output.is_none() {
        *state = State::default();
    }

    Outcome {
        run: Run { started_at, output },
        cpu_time: clock::thread_cpu_time().saturating_sub(cpu_time_before),
    }
}

/// Keeps the calling thread busy until it has used this much CPU time.
#[cfg(test)]
pub fn use_cpu_time(amount: Duration) {
    let end = clock::thread_cpu_time() + amount;
    while clock::thread_cpu_time() < end {}
}

#[cfg(test)]
mod tests {
    use super::*;

    const PACE: Pace = Pace {
        min_pause: Duration::from_secs(1),
        cpu_factor: 100,
    };

    fn count_run(runs: &mut u32) -> u32 {
        *runs += 1;
        *runs
    }

    #[tokio::test]
    async fn job_runs_again_after_a_panic_with_a_fresh_state() {
        let mut job = PacedJob::new("test");
        for expected in [1, 2] {
            job.start(count_run);
            assert_eq!(job.finished().await.output, Some(expected));
        }

        job.start(|_| panic!("a bug"));
        let failed = job.finished().await;
        assert_eq!(failed.output, None);
        assert!(!job.is_due(failed.started_at + PACE.min_pause, PACE));
        assert!(job.is_due(job.pause_end(PACE), PACE));

        job.start(count_run);
        assert_eq!(job.finished().await.output, Some(1));
        assert_eq!(panics::dead_thread(), None);
    }

    #[tokio::test]
    async fn pause_follows_the_cpu_time_and_not_the_duration() {
        let cost = Duration::from_millis(20);
        let idle_time = 10 * cost;
        let mut job: PacedJob<()> = PacedJob::new("test");

        job.start(move |_| {
            use_cpu_time(cost);
            std::thread::sleep(idle_time);
        });
        let run = job.finished().await;

        assert!((cost..idle_time).contains(&job.cpu_time()));
        assert!(job.pause_end(PACE) >= run.started_at + idle_time + cost * PACE.cpu_factor);
    }

    #[test]
    fn job_is_not_due_until_its_run_is_collected() {
        let much_later = clock::now() + Duration::from_hours(1);
        let (release, released) = mpsc::channel();
        let mut job: PacedJob<u8> = PacedJob::new("test");
        assert!(job.is_due(Time::default(), PACE));

        job.start(move |_| released.recv().unwrap());
        assert!(job.take_finished().is_none());
        assert!(!job.is_due(much_later, PACE));

        let released_at = clock::now();
        release.send(7).unwrap();
        let run = loop {
            match job.take_finished() {
                Some(run) => break run,
                None => std::thread::yield_now(),
            }
        };

        assert_eq!(run.output, Some(7));
        assert!(job.pause_end(PACE) >= released_at + PACE.min_pause);
        assert!(job.is_due(much_later, PACE));
    }
}
