//! Compiles the fault-injection library `shim/disk.c`, which is preloaded into members.

use std::{env, path::PathBuf};

fn main() {
    println!("cargo::rerun-if-changed=shim/disk.c");
    let out = PathBuf::from(env::var_os("OUT_DIR").expect("cargo names the output directory"));
    // A shared library, which `cc` cannot build itself.
    let compiler = cc::Build::new().std("gnu23").pic(true).warnings(true).get_compiler();
    let mut command = compiler.to_command();
    command.args(["-shared", "-o"]).arg(out.join("disk.so")).args(["shim/disk.c", "-ldl"]);
    let status = command.status().expect("the C compiler starts");
    assert!(status.success(), "the C compiler refuses shim/disk.c");
}
