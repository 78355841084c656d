//! A minimal HTTP client for a node's admin port, which saves a dependency.

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use wharf_base::env::Env;
use wharf_client::Security;

/// Sends an HTTP GET and returns the raw response, truncated to `max_bytes`.
pub async fn get(addr: &str, security: &Security, path: &str, max_bytes: u64) -> std::io::Result<String> {
    let mut stream = security.secure(addr, Env::real().net.connect(addr).await?).await?;
    let request = format!("GET {path} HTTP/1.1\r\nHost: {addr}\r\nConnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await?;
    stream.flush().await?;
    let mut response = Vec::new();
    stream.take(max_bytes).read_to_end(&mut response).await?;
    Ok(String::from_utf8_lossy(&response).into_owned())
}
