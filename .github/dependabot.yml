version: 2
updates:
  - package-ecosystem: cargo
    # The two lock files must agree.
    directories: [/, /crates/arustio-python]
    schedule:
      interval: monthly
    groups:
      compatible:
        update-types: [minor, patch]
    ignore:
      # Newer versions depend on ICU, which deny.toml bans.
      - dependency-name: idna_adapter
  - package-ecosystem: github-actions
    directory: /
    schedule:
      interval: monthly
    groups:
      actions:
        patterns: ["*"]
