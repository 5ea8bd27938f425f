"""Renders, plans and applies stacks and Compose projects. It never prints or prompts."""
