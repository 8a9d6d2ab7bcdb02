"""The client of the HTTP API: connections with failover, jobs, pipelines and files. It knows nothing of Python calls."""
