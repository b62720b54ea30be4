"""What Django tasks and App tasks have in common. This package imports neither Django nor `orbit_sdk.app`."""
