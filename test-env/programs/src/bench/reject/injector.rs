//! Injects the frames of many clients into the test interface, in random order.
//!
//! `BPF_PROG_RUN` with live frames has the least overhead. Some kernels refuse it even to root. The
//! frames are then written to a tap device, and the time that the same writes take when the driver
//! drops the frames is subtracted.

use std::net::IpAddr;
use std::os::fd::AsFd;

use anyhow::Result;

use super::bpf::{self, Action, Program};
use super::contender::Contender;
use super::frame::{self, Transport};
use super::lab::Lab;
use super::measure::cpu_ns;
use super::tap::Tap;

/// Traffic for one contender.
pub enum Injector<'a> {
    Live {
        program: Program,
        frame: Vec<u8>,
        ifindex: u32,
    },
    Tap {
        tap: &'a Tap,
        frames: Vec<Vec<u8>>,
    },
}

impl<'a> Injector<'a> {
    /// Prepares frames from `clients`, whose number must be a power of two. `action` applies only
    /// to live frames.
    ///
    /// # Errors
    /// Returns an error if the kernel rejects the injector's program.
    pub fn new(
        lab: &'a Lab,
        contender: &Contender,
        action: Action,
        clients: &[IpAddr],
        transport: Transport,
    ) -> Result<Self> {
        let build =
            |client: &IpAddr| frame::frame(contender.mac, *client, contender.vip, transport);
        let frames: Vec<Vec<u8>> = clients.iter().map(build).collect();
        if let Some(tap) = &lab.tap {
            // The clients' addresses are already scattered, so cycling through them defeats any
            // caching of one lookup.
            return Ok(Self::Tap { tap, frames });
        }
        let fields = frame::client_fields(contender.vip, transport);
        let rows: Vec<Vec<u8>> = frames
            .iter()
            .map(|frame| frame::row(frame, &fields))
            .collect();
        let program = Program::with_random_clients(action, &fields, &rows)?;
        Ok(Self::Live {
            program,
            frame: build(&clients[0]),
            ifindex: lab.ifindex,
        })
    }

    /// Injects `count` frames. Live frames are passed to the network stack in groups of `batch`.
    ///
    /// # Errors
    /// Returns an error if the kernel rejects the frames.
    pub fn send(&self, count: u32, batch: u32) -> Result<()> {
        match self {
            Self::Live {
                program,
                frame,
                ifindex,
            } => program.run(frame, *ifindex, count, batch),
            Self::Tap { tap, frames } => tap.write(frames, count),
        }
    }

    /// Injects `count` frames after a warm-up, and returns the CPU time per frame in nanoseconds.
    ///
    /// # Errors
    /// Returns an error if the kernel rejects the frames.
    pub fn time(&self, count: u32, batch: u32) -> Result<f64> {
        let time = || -> Result<f64> {
            self.send(count.div_ceil(10), batch)?;
            let before = cpu_ns()?;
            self.send(count, batch)?;
            Ok((cpu_ns()? - before) as f64 / f64::from(count))
        };
        let total = time()?;
        let Self::Tap { tap, .. } = self else {
            return Ok(total);
        };
        let _link = bpf::attach(bpf::load_drop_program()?.as_fd(), tap.index)?;
        Ok(total - time()?)
    }
}
