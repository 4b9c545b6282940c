//! The kinds of faults that the simulation injects, and counters for them.

use std::fmt;

macro_rules! faults {
    ($($name:ident: $scheduled:expr, $text:expr;)*) => {
        /// A kind of fault that the simulation injects.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        #[expect(missing_docs, reason = "`name` describes each variant")]
        pub enum Fault { $($name,)* }

        impl Fault {
            /// All fault kinds.
            pub const ALL: &'static [Self] = &[$(Self::$name,)*];

            /// Returns a human-readable label for the summary table and the trace.
            pub fn name(self) -> &'static str {
                match self { $(Self::$name => $text,)* }
            }

            /// Returns `true` if the fault scheduler injects this kind. The other kinds affect
            /// individual messages or requests.
            pub fn is_scheduled(self) -> bool {
                match self { $(Self::$name => $scheduled,)* }
            }
        }
    };
}

faults! {
    Lost: false, "messages lost";
    Duplicated: false, "messages duplicated";
    Delayed: false, "messages delayed";
    Blocked: false, "messages dropped by a partition";
    OneWay: true, "one-way partitions";
    Partition: true, "partitions";
    Crash: true, "crashes";
    CrashInRound: true, "crashes between two writes";
    CrashInInstall: true, "crashes during snapshot install";
    SlowDisk: true, "slow disks";
    PausedLeader: true, "leaders paused and deposed";
    Clock: true, "clock changes";
    Transfer: true, "leadership transfers";
    Members: true, "membership changes";
    Snapshot: true, "snapshots requested";
    SnapshotLost: false, "snapshots lost in transit";
    ClientDied: true, "client crashes";
    ClientFroze: true, "client freezes";
    NoStoreResponse: false, "store requests without a response";
    StoreRequestDelayed: false, "store requests delayed in flight";
    ExternalWrite: true, "objects changed by external writers";
}

/// The number of injected faults of each kind.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SimFaultCounts(Vec<u64>);

impl SimFaultCounts {
    /// Records one occurrence of `fault`.
    pub fn record(&mut self, fault: Fault) {
        self.0.resize(Fault::ALL.len(), 0);
        self.0[fault as usize] += 1;
    }

    /// Returns how many times `fault` has occurred.
    pub fn get(&self, fault: Fault) -> u64 {
        self.0.get(fault as usize).copied().unwrap_or(0)
    }

    /// Adds the counts of `other` to these counts.
    pub fn add(&mut self, other: &Self) {
        self.0.resize(Fault::ALL.len(), 0);
        for (total, count) in self.0.iter_mut().zip(&other.0) {
            *total += count;
        }
    }

    /// Returns the total number of faults injected by the fault scheduler.
    pub fn scheduled(&self) -> u64 {
        let scheduled = Fault::ALL.iter().filter(|fault| fault.is_scheduled());
        scheduled.map(|fault| self.get(*fault)).sum()
    }
}

impl fmt::Display for SimFaultCounts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for fault in Fault::ALL {
            writeln!(f, "  {:<36} {:>12}", fault.name(), self.get(*fault))?;
        }
        Ok(())
    }
}
