//! Generates the gRPC types from `proto/annulus/v1`, without a system `protoc`.

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo:rerun-if-changed=proto");
    let files = ["keyvalue.proto", "peer.proto", "control.proto"].map(|file| format!("annulus/v1/{file}"));
    let descriptors = protox::compile(files, ["proto"])?;
    let out_dir = std::path::PathBuf::from(std::env::var_os("OUT_DIR").ok_or("OUT_DIR is not set")?);
    // Embedded in the crate as `DESCRIPTORS`.
    std::fs::write(out_dir.join("descriptors.bin"), prost::Message::encode_to_vec(&descriptors))?;
    // The path "." matches all messages, so every `bytes` field becomes `Bytes` instead of `Vec<u8>`.
    // The boxed fields are rare and large. They would otherwise increase the size of every request or reply.
    tonic_prost_build::configure()
        .bytes(".")
        .boxed(".annulus.v1.Reply.result.statistics")
        .boxed(".annulus.v1.Reply.result.listeners")
        .boxed(".annulus.v1.Reply.result.figures")
        .boxed(".annulus.v1.Messages.statement")
        .compile_fds(descriptors)?;
    Ok(())
}
