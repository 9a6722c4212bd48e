//! Prints the path of the `protoc` in a dependency, for the variable `PROTOC`.
//!
//! The build script of etcd-client runs `protoc`. `.ci/steps/clients` runs this program first, so that `protoc` need not be
//! installed.

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("{}", protoc_bin_vendored::protoc_bin_path()?.display());
    Ok(())
}
