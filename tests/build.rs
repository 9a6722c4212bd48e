//! Turns `QUORATE_LONG=1` into `cfg(long)`, which adds the tests of large data.

fn main() {
    println!("cargo::rerun-if-env-changed=QUORATE_LONG");
    println!("cargo::rustc-check-cfg=cfg(long)");
    if std::env::var_os("QUORATE_LONG").is_some_and(|value| value == "1") {
        println!("cargo::rustc-cfg=long");
    }
}
