//! Reads values from a server's metrics page.

use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::client::EndpointAddress;

/// How long a server may take to send its page.
const TIMEOUT: Duration = Duration::from_secs(20);

/// One metrics page.
#[derive(Debug, Clone)]
pub struct ScrapedMetrics(String);

impl ScrapedMetrics {
    /// Reads a server's page.
    pub async fn read(endpoint: &EndpointAddress) -> anyhow::Result<Self> {
        get(endpoint, "/metrics").await.map(Self)
    }

    /// The sum of a metric over all labels; 0 if it does not exist.
    pub fn sum(&self, name: &str) -> u64 {
        self.sum_with(name, "")
    }

    /// The same over the series with a label, given as `name="value"`.
    pub fn sum_with(&self, name: &str, label: &str) -> u64 {
        let lines = self.0.lines().filter(|line| line.split(['{', ' ']).next() == Some(name) && line.contains(label));
        lines.filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok()).sum::<f64>() as u64
    }
}

/// Fails unless a process passes the probe at `path`, such as `/health`.
pub async fn check(endpoint: &EndpointAddress, path: &str) -> anyhow::Result<()> {
    let response = get(endpoint, path).await?;
    anyhow::ensure!(
        response.split(' ').nth(1) == Some("200"),
        "{path}: {}",
        response.lines().last().unwrap_or_default()
    );
    Ok(())
}

/// A whole answer, with its head. HTTP/1.0, so that it ends with the connection.
async fn get(endpoint: &EndpointAddress, path: &str) -> anyhow::Result<String> {
    let host = endpoint.url().trim_start_matches("http://");
    let mut stream = TcpStream::connect(host).await?;
    stream.write_all(format!("GET {path} HTTP/1.0\r\nHost: {host}\r\n\r\n").as_bytes()).await?;
    let mut page = String::new();
    timeout(TIMEOUT, stream.read_to_string(&mut page)).await??;
    Ok(page)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metrics_are_added_up_over_their_labels_and_not_taken_for_others() {
        let page = ScrapedMetrics("# TYPE a counter\na{family=\"x\"} 3\na{family=\"y\"} 4\na_total 100\nb 5\n".into());
        assert_eq!((page.sum("a"), page.sum("b"), page.sum("c")), (7, 5, 0));
        assert_eq!(page.sum_with("a", r#"family="y""#), 4);
    }
}
