"""The operations with which clients and operators cancel, replay or hasten existing tasks."""
