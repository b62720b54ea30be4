"""Actions, and the form fields that they use."""
