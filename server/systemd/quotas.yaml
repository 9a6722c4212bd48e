# Limits for single key prefixes. docs/quotas.md has an example.
quotas: []
