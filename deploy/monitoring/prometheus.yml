# Scrapes every node of a cluster. docs/operate/monitoring.md says how to get the two files.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files:
  - alerts.yml

scrape_configs:
  - job_name: hodei
    scheme: https
    authorization:
      credentials_file: /etc/prometheus/hodei/key
    tls_config:
      ca_file: /etc/prometheus/hodei/ca.pem
      # All nodes have this name, whatever their address is.
      server_name: node.hodei.internal
    static_configs:
      - targets:
          - node-1.example.com:50051
          - node-2.example.com:50051
          - node-3.example.com:50051
