//! Coverage-guided fuzzing of a decoder with libFuzzer, which keeps the inputs that reach new code
//! and mutates them. `make fuzz GUIDED=1` runs it.
#![no_main]

use std::{cell::RefCell, env, process};

use libfuzzer_sys::{fuzz_mutator, fuzz_target, fuzzer_mutate};
use metastore_fuzz::{dice::Dice, memory, run::Decoder, targets::Target};

/// Environment variable with the name of the target.
const TARGET: &str = "METASTORE_FUZZ_TARGET";

/// Percentage of mutations that generate a new input by the decoder's own rules; the others change
/// an existing one. Without new inputs, data with a checksum or a signature would hardly ever be
/// accepted.
const NEW_PERCENT: u64 = 5;

thread_local! {
    /// libFuzzer calls from a single thread.
    static DECODER: RefCell<Box<dyn Decoder>> = RefCell::new(decoder().unwrap_or_else(|why| {
        eprintln!("guided: {TARGET}: {why}");
        process::exit(2)
    }));
}

fn decoder() -> Result<Box<dyn Decoder>, String> {
    let name = env::var(TARGET).map_err(|why| why.to_string())?;
    let decoder = Target::named(&name)?.decoder().map_err(|why| why.to_string())?;
    decoder.ok_or_else(|| "its inputs are of one cluster only: see metastore-fuzz".to_owned())
}

// A panic, here or in the decoder, ends the process, and libFuzzer keeps the input.
fuzz_target!(|input: &[u8]| {
    let read = DECODER.with_borrow_mut(|decoder| memory::alone(|| decoder.read(input)));
    if let Err(what) = read {
        panic!("{what}");
    }
});

fuzz_mutator!(|data: &mut [u8], size: usize, most: usize, seed: u32| {
    let mut dice = Dice::new(u64::from(seed), 0);
    if !dice.percent(NEW_PERCENT) {
        return fuzzer_mutate(data, size, most);
    }
    let input = DECODER.with_borrow_mut(|decoder| decoder.input(&mut dice));
    let length = input.len().min(most);
    data[..length].copy_from_slice(&input[..length]);
    length
});
