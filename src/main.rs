//! The `metastore` program: reads the command line, then runs one node or one command.

mod processor;

use std::io::{self, Write};

use metastore::{
    cli::{Command, Settings},
    run::restart_if_asked,
    storage::private,
};

/// Allocator of the program. RocksDB uses it too.
#[cfg(all(target_os = "linux", target_env = "gnu"))]
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// Options of the allocator, which `MALLOC_CONF` overrides. It returns freed pages to the system
/// within one second instead of ten, so that flushed write buffers do not add to the peak.
/// Until then only threads of the same arena reuse them, so the peak is the sum of those of all
/// arenas. There are two instead of four for each processor; small allocations come from a cache of
/// each thread anyway.
#[cfg(all(target_os = "linux", target_env = "gnu"))]
#[used]
// SAFETY: This replaces jemalloc's weak symbol, which is a pointer to a C string too.
#[unsafe(export_name = "malloc_conf")]
static ALLOCATOR_OPTIONS: &[u8; 30] = b"dirty_decay_ms:1000,narenas:2\0";

fn main() {
    let outcome = Settings::of_process().and_then(|settings| {
        // The programs that `lock` and `edit` start must inherit the user's own umask.
        if !matches!(settings.cli.command, Some(Command::Client(_))) {
            private::create_for_owner_only();
        }
        settings.run()
    });
    // If standard error cannot be written, there is nowhere to report that.
    let code = match outcome.map_err(restart_if_asked) {
        Ok(()) => 0,
        Err(fatal) => {
            let _ = writeln!(io::stderr(), "metastore: {fatal}");
            1
        }
    };
    let _ = io::stdout().flush();
    #[cfg(metastore_counts)]
    write_counts();
    // SAFETY: it takes a number and never returns. An ordinary exit would
    // destroy RocksDB's globals, while a request that was given up may still be
    // closing a database in another thread, and the process would end by an
    // abort instead of this code. Everything that matters is on disk by now.
    unsafe { libc::_exit(code) }
}

/// Writes the profile counters of a build by `scripts/pgo.sh`, as an ordinary exit would.
#[cfg(metastore_counts)]
fn write_counts() {
    unsafe extern "C" {
        fn __llvm_profile_write_file() -> libc::c_int;
    }
    // SAFETY: LLVM's own runtime has it wherever code is compiled to count, and allows
    // it to be called at any time.
    let _merged_with_those_of_others = unsafe { __llvm_profile_write_file() };
}
