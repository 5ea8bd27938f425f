FROM registry.example.org/hello:1.0.0
VOLUME /www/uploads
CMD ["httpd", "-f", "-h", "/www"]
