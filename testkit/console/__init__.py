"""The console without a cluster: scripted daemons and their data, browsers' requests, sign-in and screenshots."""
